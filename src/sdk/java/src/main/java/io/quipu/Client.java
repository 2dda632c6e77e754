package io.quipu;

import com.google.protobuf.Message;
import io.grpc.Channel;
import io.grpc.MethodDescriptor;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Objects;
import java.util.function.Supplier;

/** A connection to a cluster. One client serves all threads of a program. */
public final class Client implements AutoCloseable {
  private final Connection connection;
  private final Session session;
  private final Object closing = new Object();

  /** The settings of a client. Their defaults come from the environment. */
  public static final class Builder {
    private String servers = Login.variable("QUIPU_SERVER");
    private String ca = Login.variable("QUIPU_CA");
    private String token = Login.variable("QUIPU_TOKEN");
    private Supplier<String> supplier;
    private String certificate = Login.variable("QUIPU_CLIENT_CERT");
    private String key = Login.variable("QUIPU_CLIENT_KEY");
    private boolean allowsTls = true;
    private long timeoutMs = 30_000;

    private Builder() {}

    /**
     * Sets the addresses of some nodes, separated by commas. The client discovers the others. With
     * addresses of a primary and of its standby, it follows each takeover. The default is {@code
     * QUIPU_SERVER}, or {@code 127.0.0.1:7401}.
     */
    public Builder servers(String servers) {
      if (!servers.isEmpty()) this.servers = servers;
      return this;
    }

    /** Enables TLS, and trusts the cluster's {@code ca.crt}. The default is {@code QUIPU_CA}. */
    public Builder ca(Path file) {
      ca = file.toAbsolutePath().toString();
      return this;
    }

    /** Enables TLS, and trusts the authorities of the JVM. */
    public Builder systemCa() {
      ca = "system";
      return this;
    }

    /** Sets a token or its file, and implies TLS. The default is {@code QUIPU_TOKEN}. */
    public Builder token(String tokenOrFile) {
      token = Objects.requireNonNull(tokenOrFile, "token");
      supplier = null;
      return this;
    }

    /** Sets a file that is read for each call, so that the token can be renewed. */
    public Builder token(Path file) {
      return token(file.toAbsolutePath().toString());
    }

    /** Sets a function that returns the token for each call. Threads call it concurrently. */
    public Builder token(Supplier<String> supplier) {
      this.supplier = Objects.requireNonNull(supplier, "token");
      return this;
    }

    /**
     * Logs in with PEM files, which each new connection reads. The key must be in PKCS #8. The
     * defaults are {@code QUIPU_CLIENT_CERT} and {@code QUIPU_CLIENT_KEY}.
     */
    public Builder clientCertificate(Path certificate, Path key) {
      this.certificate = certificate.toString();
      this.key = key.toString();
      return this;
    }

    /** Uses no TLS and does not log in, whatever the environment says. */
    public Builder withoutTls() {
      allowsTls = false;
      return this;
    }

    /** Sets how long a call is retried while the cluster is unavailable: 30 seconds by default. */
    public Builder timeout(Duration timeout) {
      timeoutMs = Errors.checked("timeout", timeout, 1, Integer.MAX_VALUE);
      return this;
    }

    /**
     * Connects to the cluster.
     *
     * @throws QuipuException.Unavailable if no node answers during 10 seconds of retries
     */
    public Client connect() {
      Login login = allowsTls ? new Login(ca, token, supplier, certificate, key) : Login.NONE;
      var addresses = Settings.parseServers(servers.isEmpty() ? "127.0.0.1" : servers);
      return new Client(
          new Settings(addresses, timeoutMs, login, new Clock(), it -> Link.dial(it, login)));
    }
  }

  Client(Settings settings) {
    connection = new Connection(settings);
    try {
      connection.connect();
    } catch (QuipuException e) {
      connection.closed.cancel(null);
      throw e;
    }
    session = new Session(connection);
  }

  public static Builder builder() {
    return new Builder();
  }

  /** Connects with the settings of the environment. */
  public static Client connect() {
    return builder().connect();
  }

  /** Connects to {@linkplain Builder#servers some nodes}, with the login of the environment. */
  public static Client connect(String servers) {
    return builder().servers(servers).connect();
  }

  /** Returns the calls for the records of a topic. This does not contact the cluster. */
  public <T> Topic<T> topic(String name, Codec<T> codec) {
    return new Topic<>(session, Objects.requireNonNull(name), Objects.requireNonNull(codec));
  }

  /** Begins to describe a worker of a queue. A job that the codec cannot decode fails. */
  public <T> Worker<T> worker(String queue, Codec<T> codec) {
    return new Worker<>(session, Objects.requireNonNull(queue), Objects.requireNonNull(codec));
  }

  public void createTopic(NewTopic topic) {
    Admin.createTopic(connection, topic.request.build(), topic.existOk);
  }

  /** Creates a consumer group. A consumer also creates one, with default settings. */
  public void createGroup(NewGroup group) {
    Admin.createGroup(connection, group.request.build(), group.existOk);
  }

  /** Creates a queue, which delivers each record of its topics to one worker. */
  public void createQueue(NewQueue queue) {
    Admin.createGroup(connection, queue.request.build(), queue.existOk);
  }

  /**
   * Makes any unary call of the API, such as {@code TopicServiceGrpc.getDeleteTopicMethod()}. After
   * an unknown outcome, it repeats only idempotent calls, a {@code Write} with a writer, and a
   * {@code Produce} with a message id or a producer.
   */
  public <I extends Message, O> O call(MethodDescriptor<I, O> method, I request) {
    if (method.getType() != MethodDescriptor.MethodType.UNARY) {
      throw Errors.invalid(method.getBareMethodName() + " is a stream: use a stub with channel()");
    }
    return connection.call(method, request);
  }

  /**
   * Returns a channel for any generated stub. It logs in and chooses a node, but retries nothing.
   * Beginning a call blocks during that choice, and throws a {@link QuipuException} if it fails.
   */
  public Channel channel() {
    return connection;
  }

  /** Ends all consumers, readers and workers after their current records. Sending still works. */
  public void stop() {
    session.stop();
  }

  /** Closes the client when the JVM shuts down, as it does after SIGTERM or Ctrl-C. */
  public Client closeOnShutdown() {
    Runtime.getRuntime().addShutdownHook(new Thread(this::close, "quipu shutdown"));
    return this;
  }

  /**
   * Stops, waits for the loops for at most the client's timeout, closes all producers, and
   * disconnects. Further calls only wait for the first. Inside a handler, call {@link #stop}.
   *
   * @throws QuipuException.DeliveryFailed if a producer has undelivered records
   */
  @Override
  public void close() {
    synchronized (closing) {
      if (!connection.closed.isCancelled()) session.close();
    }
  }
}
