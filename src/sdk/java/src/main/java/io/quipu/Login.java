package io.quipu;

import static io.quipu.Errors.invalid;
import static java.nio.charset.StandardCharsets.UTF_16;
import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * The files and the token with which a client connects. An empty text or a null supplier is absent.
 * No error contains a path or a token, because users give one in place of the other.
 *
 * @param token a token, or the file with one
 */
record Login(String ca, String token, Supplier<String> supplier, String certificate, String key) {
  static final Login NONE = new Login("", "", null, "", "");

  /** Returns true if a login that the cluster refuses may be replaced while the client runs. */
  boolean isRenewable() {
    return supplier != null || (token.isEmpty() ? !certificate.isEmpty() : !isToken(token));
  }

  /** Returns the present token, or null if the client has none. */
  String readToken() {
    if (supplier == null && token.isEmpty()) return null;
    String text = token;
    if (supplier != null) text = supplier.get();
    else if (!isToken(token)) text = readText("the file with the token", token);
    String word = text == null ? "" : bare(text);
    if (!word.isEmpty() && word.chars().allMatch(it -> it > ' ' && it <= '~')) return word;
    throw invalid("a token must be one word of ASCII characters");
  }

  /** Reads the files for a new connection. */
  ChannelCredentials readCredentials() {
    // A token is never sent without TLS.
    if (ca.isEmpty() && token.isEmpty() && supplier == null && certificate.isEmpty()) {
      return InsecureChannelCredentials.create();
    }
    try {
      TlsChannelCredentials.Builder tls = TlsChannelCredentials.newBuilder();
      if (!ca.isEmpty() && !ca.equalsIgnoreCase("system")) {
        tls.trustManager(readCertificates("the CA file", ca));
      }
      if (!certificate.isEmpty()) {
        tls.keyManager(readCertificates("the client certificate", certificate), readKey());
      }
      return tls.build();
    } catch (IOException e) {
      throw invalid("cannot set up TLS: " + e.getMessage());
    }
  }

  @Override
  public String toString() {
    return "Login";
  }

  static String variable(String name) {
    return unquoted(System.getenv().getOrDefault(name, ""));
  }

  private InputStream readKey() {
    String file = key.isEmpty() ? certificate : key;
    List<String> keys = readPem("the key of the certificate", file, "PRIVATE KEY");
    if (!keys.isEmpty()) return streamOf(keys);
    throw invalid(
        "the client certificate needs an unencrypted key in PKCS #8: "
            + "convert others with `openssl pkcs8 -topk8 -nocrypt`");
  }

  private static InputStream readCertificates(String what, String file) {
    List<String> blocks = readPem(what, file, "CERTIFICATE");
    if (blocks.isEmpty()) throw invalid(what + " contains no certificate in the PEM format");
    try {
      for (String block : blocks) {
        CertificateFactory.getInstance("X.509").generateCertificate(streamOf(List.of(block)));
      }
    } catch (CertificateException e) {
      throw invalid("a certificate in " + what + " is damaged or incomplete");
    }
    return streamOf(blocks);
  }

  /** Returns the blocks with a label, even if they are indented or follow other text. */
  private static List<String> readPem(String what, String file, String label) {
    return Stream.of(readText(what, file).split("(?=-----BEGIN )"))
        .filter(block -> block.startsWith("-----BEGIN " + label))
        .map(block -> block.strip().replaceAll("\\s*\\R\\s*", "\n") + "\n")
        .toList();
  }

  private static InputStream streamOf(List<String> blocks) {
    return new ByteArrayInputStream(String.join("", blocks).getBytes(UTF_8));
  }

  private static String readText(String what, String file) {
    byte[] bytes;
    try {
      bytes = Files.readAllBytes(Path.of(file));
    } catch (IOException | InvalidPathException e) {
      throw invalid("cannot read " + what + ": " + e.getClass().getSimpleName());
    }
    // PowerShell writes UTF-16 with a byte order mark.
    boolean isWide = bytes.length > 0 && (bytes[0] & 0xfe) == 0xfe;
    String text = new String(bytes, isWide ? UTF_16 : UTF_8).replace("\uFEFF", "");
    if (!text.contains("\0")) return text;
    throw invalid(
        what + " is binary, like DER, or UTF-16 without a byte order mark: save it as UTF-8 text");
  }

  private static boolean isToken(String tokenOrFile) {
    String word = bare(tokenOrFile);
    return (word.startsWith("quipu_") || word.startsWith("eyJ")) && !word.endsWith(".token");
  }

  /** Removes what is often pasted with a token. */
  private static String bare(String token) {
    String text = unquoted(token);
    return text.regionMatches(true, 0, "bearer ", 0, 7) ? text.substring(7).strip() : text;
  }

  /** Removes the space and the quotes around a value. {@code docker run --env-file} keeps both. */
  private static String unquoted(String value) {
    String text = value.strip();
    int last = text.length() - 1;
    boolean isQuoted = last > 0 && "\"'".indexOf(text.charAt(0)) >= 0;
    return isQuoted && text.charAt(last) == text.charAt(0) ? text.substring(1, last).strip() : text;
  }
}
