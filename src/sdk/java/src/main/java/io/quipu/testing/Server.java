package io.quipu.testing;

import io.quipu.Client;
import io.quipu.QuipuException;
import java.io.IOException;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * An empty server on free ports for the tests of an application: {@code quipu dev}, from the PATH
 * or from {@code QUIPU_PROGRAM}. If {@code QUIPU_TEST_SERVER} is set, all tests share the server at
 * that address instead.
 */
public final class Server implements AutoCloseable {
  private static final Pattern SERVERS = Pattern.compile("\"servers\": ?\\[(.*?)]");

  /** Null for a shared server. */
  private final Process process;
  private final String address;
  private final Queue<Client> clients = new ConcurrentLinkedQueue<>();

  private Server(Process process, String address) {
    this.process = process;
    this.address = address;
  }

  public static Server start() {
    return start(1);
  }

  public static Server start(int nodes) {
    String shared = System.getenv().getOrDefault("QUIPU_TEST_SERVER", "");
    if (!shared.isEmpty()) return new Server(null, shared);
    String program = System.getenv().getOrDefault("QUIPU_PROGRAM", "");
    var command = new ProcessBuilder(program.isEmpty() ? "quipu" : program, "dev", "--port=0");
    command.command().add("--nodes=" + nodes);
    command.command().add("--output=json");
    // The server stops at the end of its input, that is, even if this process is killed.
    command.command().add("--stop-with-input");
    try {
      Process process = command.redirectError(ProcessBuilder.Redirect.INHERIT).start();
      Matcher servers = SERVERS.matcher(String.valueOf(process.inputReader().readLine()));
      if (servers.find()) return new Server(process, servers.group(1).replaceAll("[\" ]", ""));
      process.destroy();
      throw new QuipuException("the server has not started: see its errors above", "", null);
    } catch (IOException e) {
      String remedy = "install quipu, or set QUIPU_PROGRAM to its path";
      throw new QuipuException("cannot start the server: " + e.getMessage() + ": " + remedy, "", e);
    }
  }

  /** Returns the addresses of the nodes, separated by commas. */
  public String address() {
    return address;
  }

  /** Returns a new client, which is closed with the server. */
  public Client connect() {
    Client client = Client.builder().servers(address).withoutTls().connect();
    clients.add(client);
    return client;
  }

  /** Closes the clients, stops the server, and deletes its data. */
  @Override
  public void close() {
    try {
      clients.forEach(Client::close);
    } finally {
      if (process != null) stop();
    }
  }

  private void stop() {
    try {
      process.getOutputStream().close();
    } catch (IOException e) {
      process.destroy();
    }
    int status = process.onExit().join().exitValue();
    if (status != 0) throw new QuipuException("the server has failed with " + status, "", null);
  }
}
