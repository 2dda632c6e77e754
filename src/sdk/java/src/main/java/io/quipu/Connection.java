package io.quipu;

import com.google.protobuf.DescriptorProtos.MethodOptions.IdempotencyLevel;
import com.google.protobuf.Message;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.ProtoMethodDescriptorSupplier;
import io.quipu.QuipuException.OutcomeUnknown;
import io.quipu.v1.ClusterServiceGrpc;
import io.quipu.v1.GetTopologyRequest;
import io.quipu.v1.ProduceRequest;
import io.quipu.v1.ReceiveRequest;
import io.quipu.v1.WriteRequest;
import java.util.concurrent.Executor;

/** Makes calls to a cluster, and repeats them where that is safe. */
final class Connection extends Channel {
  /** The time for which something that stops still waits for the cluster. */
  static final long STOP_TIMEOUT_MS = 10_000;
  private static final long CONNECT_TIMEOUT_MS = 10_000;
  /** The limit of one attempt. A node waits for a new leader until then. */
  private static final long ATTEMPT_TIMEOUT_MS = 15_000;
  /** The slowest network for which that limit is extended. */
  private static final long BYTES_PER_MS_MIN = 64;

  final Settings settings;
  final Clock clock;
  /** The ancestor of all other signals. */
  final CancellableContext closed = Context.ROOT.withCancellation();
  private final Nodes nodes;

  /** The id of a topic, and its number of partitions. */
  record Layout(String id, int count) {}

  Connection(Settings settings) {
    this.settings = settings;
    this.clock = settings.clock();
    this.nodes = new Nodes(settings, closed);
  }

  Retries retries(String what) {
    return new Retries(what, settings, nodes.hasConnected());
  }

  void checkOpen() {
    if (closed.isCancelled()) throw new QuipuException.Closed("the client is closed");
  }

  <I extends Message, O> O call(MethodDescriptor<I, O> method, I request) {
    return call(method, request, settings.timeoutMs(), closed, null);
  }

  <I extends Message, O> O call(MethodDescriptor<I, O> method, I request, long ms, Context signal) {
    return call(method, request, ms, signal, null);
  }

  /**
   * Makes a unary call, and retries it until its timeout.
   *
   * @param onUnknown if not null, makes the call repeatable, and runs before the repetition of an
   *     attempt that may have had its effect
   */
  <I extends Message, O> O call(
      MethodDescriptor<I, O> method, I request, long ms, Context signal, Runnable onUnknown) {
    long deadline = clock.now() + ms;
    Retries retries = retries(method.getBareMethodName());
    boolean mayBeDone = false;
    QuipuException last = null;
    while (!signal.isCancelled() && clock.now() < deadline && !isInterrupted()) {
      try {
        return attempt(method, request, deadline - clock.now(), signal);
      } catch (QuipuException e) {
        if (!retries.allows(e)) {
          // An earlier attempt may have stored the records despite the refusal.
          boolean stores = request instanceof ProduceRequest || request instanceof WriteRequest;
          boolean isInDoubt = mayBeDone && (stores ? !Errors.isNotStored(e) : isInterrupted());
          throw isInDoubt ? unknown(method, e) : e;
        }
        // The end of the time says less than the error before it.
        if (last == null || clock.now() < deadline) last = e;
        if (e instanceof OutcomeUnknown) {
          mayBeDone |= idempotencyOf(method) != IdempotencyLevel.NO_SIDE_EFFECTS;
          if (onUnknown != null) onUnknown.run();
          else if (!isRepeatable(method, request)) break;
        }
        try {
          retries.pause(e, signal, deadline);
        } catch (QuipuException.Interrupted interrupted) {
          break;
        }
      }
    }
    if (mayBeDone) throw unknown(method, last);
    if (isInterrupted()) throw Clock.interrupted();
    checkOpen();
    throw retries.timedOut(last != null ? last : Errors.unavailable("it was given up unsent"));
  }

  /** Makes a unary call once. */
  <I extends Message, O> O attempt(
      MethodDescriptor<I, O> method, I request, long ms, Context signal) {
    long deadline = clock.now() + ms;
    String token = nodes.token();
    Link link = nodes.link(ms, signal);
    boolean waits = request instanceof ReceiveRequest || method.getBareMethodName().equals("Fetch");
    long extraMs = waits ? 30_000 : request.getSerializedSize() / BYTES_PER_MS_MIN;
    long timeoutMs = Math.min(deadline - clock.now(), ATTEMPT_TIMEOUT_MS + extraMs);
    return link.unary(method, request, token, timeoutMs, signal);
  }

  /** Begins a Consume call. The caller handles its failures. */
  ConsumeStream consume(Context signal) {
    checkOpen();
    String token = nodes.token();
    return new ConsumeStream(nodes.link(Clock.FOREVER, signal), token, clock, signal);
  }

  /** Begins a call of the application's own stub. */
  @Override
  public <I, O> ClientCall<I, O> newCall(MethodDescriptor<I, O> method, CallOptions options) {
    checkOpen();
    String token = nodes.token();
    Link link = nodes.link(settings.timeoutMs(), closed);
    // The application's observers must not block the thread of the network.
    Executor executor = options.getExecutor() != null ? options.getExecutor() : clock::start;
    return link.newCall(method, options.withExecutor(executor), token, Context.current());
  }

  @Override
  public String authority() {
    return settings.addresses().getFirst();
  }

  /** Checks that the cluster accepts the client. */
  void connect() {
    try {
      // The first search loads gRPC and TLS, which must not count towards the shorter limit.
      nodes.link(settings.timeoutMs(), closed);
    } catch (QuipuException e) {
      if (!e.isTemporary()) throw e;
      discover(Math.min(settings.timeoutMs(), CONNECT_TIMEOUT_MS));
    }
  }

  /** Learns the addresses of the nodes. */
  void discover(long timeoutMs) {
    var request = GetTopologyRequest.getDefaultInstance();
    nodes.noteTopology(call(ClusterServiceGrpc.getGetTopologyMethod(), request, timeoutMs, closed));
  }

  Layout layoutOf(String topic, long timeoutMs, Context signal) {
    var request = GetTopologyRequest.newBuilder().addTopics(topic).build();
    var found = call(ClusterServiceGrpc.getGetTopologyMethod(), request, timeoutMs, signal);
    if (found.getTopicsCount() > 0) {
      return new Layout(found.getTopics(0).getId(), found.getTopics(0).getPartitionsCount());
    }
    String text = "topic \"" + topic + "\" does not exist: create it with createTopic";
    throw new QuipuException.NotFound(text, "UNKNOWN_TOPIC", null);
  }

  private static boolean isRepeatable(MethodDescriptor<?, ?> method, Message request) {
    return switch (request) {
      case ProduceRequest produce -> produce.hasProducer() || !produce.getMessageId().isEmpty();
      case WriteRequest write -> !write.getWriter().isEmpty();
      // Each repetition needs a number of its own, or it leases further jobs.
      case ReceiveRequest _ -> false;
      default -> idempotencyOf(method) != IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
    };
  }

  private static IdempotencyLevel idempotencyOf(MethodDescriptor<?, ?> method) {
    return method.getSchemaDescriptor() instanceof ProtoMethodDescriptorSupplier schema
        ? schema.getMethodDescriptor().getOptions().getIdempotencyLevel()
        : IdempotencyLevel.IDEMPOTENCY_UNKNOWN;
  }

  private static boolean isInterrupted() {
    return Thread.currentThread().isInterrupted();
  }

  private static QuipuException unknown(MethodDescriptor<?, ?> method, QuipuException cause) {
    String text = method.getBareMethodName() + " may have succeeded or not: " + cause.getMessage();
    return new OutcomeUnknown(text, cause.reason(), cause);
  }
}
