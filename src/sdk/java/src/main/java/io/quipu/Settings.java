package io.quipu;

import io.grpc.ManagedChannel;
import java.util.List;
import java.util.function.Function;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * The settings of a client.
 *
 * @param dial opens a channel to an address
 */
record Settings(
    List<String> addresses,
    long timeoutMs,
    Login login,
    Clock clock,
    Function<String, ManagedChannel> dial) {
  private static final Pattern SECRET =
      Pattern.compile("@|quipu_\\S+_[\\da-f]{16}|eyJ|whsec_|PRIVATE KEY");
  private static final Pattern SERVER =
      Pattern.compile("([\\w.-]+|\\[[\\da-fA-F:.]+])(?::(\\d{1,5}))?");

  static List<String> parseServers(String servers) {
    if (SECRET.matcher(servers).find()) {
      throw Errors.invalid("invalid server: use HOST:PORT, without a user or a secret");
    }
    String[] listed = servers.replaceAll("[,\\s]+$", "").split(",");
    return Stream.of(listed).map(Settings::parseServer).toList();
  }

  private static String parseServer(String server) {
    Matcher parts = SERVER.matcher(server.strip());
    if (parts.matches()) {
      int port = parts.group(2) == null ? 7401 : Integer.parseInt(parts.group(2));
      if (port > 0 && port < 65_536) return parts.group(1) + ":" + port;
    }
    throw Errors.invalid("invalid server \"" + server + "\": use HOST:PORT, as \"log-1:7401\"");
  }
}
