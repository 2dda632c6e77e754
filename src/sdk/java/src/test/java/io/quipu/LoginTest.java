package io.quipu;

import static java.nio.charset.StandardCharsets.UTF_16;
import static java.nio.charset.StandardCharsets.UTF_16LE;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import io.quipu.QuipuException.InvalidArgument;
import io.quipu.QuipuException.PermissionDenied;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Some tests need the TLS cluster of QUIPU_SERVER, QUIPU_CA and QUIPU_TOKEN. */
final class LoginTest {
  @TempDir Path folder;

  @Test
  void tokensAreReadAsEditorsAndShellsSaveThem() throws IOException {
    List<Path> files = savedInAllWays("quipu_shop_1\n");
    files.addAll(savedInAllWays(" \"Bearer quipu_shop_1\" \n"));
    for (Path file : files) assertEquals("quipu_shop_1", withToken(file.toString()).readToken());
    assertEquals("quipu_shop_1", withToken("'quipu_shop_1'").readToken());
    assertFalse(withToken("quipu_shop_1").isRenewable());
    assertTrue(withToken("quipu_shop.token").isRenewable());
  }

  @Test
  void badFilesAreRefusedWithoutTheirNames() throws IOException {
    String damaged = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n";
    List<Path> files = new ArrayList<>(List.of(folder.resolve("missing"), folder));
    for (String text : List.of("", "two words", damaged)) files.add(save(text.getBytes(UTF_8)));
    files.add(save("quipu_shop_1".getBytes(UTF_16LE)));
    for (Path file : files) {
      var asToken = assertThrows(InvalidArgument.class, withToken(file.toString())::readToken);
      Login login = new Login(file.toString(), "", null, "", "");
      var asCa = assertThrows(InvalidArgument.class, login::readCredentials);
      assertFalse((asToken.getMessage() + asCa.getMessage()).contains(folder.toString()));
    }
  }

  @Test
  void clusterAcceptsFilesInEachEncoding() throws IOException {
    List<Path> tokens = savedInAllWays(fileOf("QUIPU_TOKEN"));
    List<Path> authorities = savedInAllWays("The CA: " + fileOf("QUIPU_CA").indent(2));
    for (int at = 0; at < tokens.size(); at++) {
      Client.builder().ca(authorities.get(at)).token(tokens.get(at)).connect().close();
    }
  }

  @Test
  void wrongLoginFailsAtOnce() throws IOException {
    String wrong = fileOf("QUIPU_TOKEN").strip() + "0";
    assertThrows(PermissionDenied.class, Client.builder().token(() -> wrong)::connect);
    assertThrows(PermissionDenied.class, Client.builder().withoutTls()::connect);
  }

  @Test
  void callWaitsForARenewedToken() throws IOException {
    String token = fileOf("QUIPU_TOKEN").strip();
    AtomicInteger stale = new AtomicInteger();
    var builder = Client.builder().token(() -> stale.getAndDecrement() > 0 ? token + "0" : token);
    try (Client client = builder.connect()) {
      String name = "test-" + UUID.randomUUID();
      client.createTopic(NewTopic.named(name));
      stale.set(3);
      Topic<String> topic = client.topic(name, Codec.TEXT);
      topic.send("alice", "cup");
      assertEquals(List.of("cup"), WithServer.valuesOf(topic.reader().replay()));
    }
  }

  private static Login withToken(String token) {
    return new Login("", token, null, "", "");
  }

  private static String fileOf(String variable) throws IOException {
    assumeTrue(System.getenv(variable) != null, variable + " is not set");
    return Files.readString(Path.of(System.getenv(variable)));
  }

  private List<Path> savedInAllWays(String text) throws IOException {
    String windows = "\uFEFF" + text.replace("\n", "\r\n");
    return new ArrayList<>(
        List.of(
            save(text.getBytes(UTF_8)),
            save(windows.getBytes(UTF_8)),
            save(windows.getBytes(UTF_16LE)),
            save(text.getBytes(UTF_16))));
  }

  private Path save(byte[] bytes) throws IOException {
    return Files.write(Files.createTempFile(folder, "", ""), bytes);
  }
}
