package io.quipu;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;

/** One gRPC connection to one node. It ends the calls of a node that has gone silent. */
final class Link {
  /** The cause with which a call is cancelled if its node has failed, and not its caller. */
  static final Throwable SILENT =
      Status.UNAVAILABLE.withDescription("the node does not answer").asException();

  private static final int ACCEPTED_BYTES = 64 << 20;
  /** The time without a response after which a link with open calls doubts its node. */
  private static final long SILENCE_MS = 3_000;
  private static final Metadata.Key<String> ACCEPTED = keyOf("quipu-accepted-bytes");
  private static final Metadata.Key<String> AUTHORIZATION = keyOf("authorization");

  final String address;
  private final Nodes nodes;
  private final Clock clock;
  private final ManagedChannel channel;
  private final Set<CancellableContext> calls = ConcurrentHashMap.newKeySet();
  private volatile long heardAt;

  Link(String address, Nodes nodes, Settings settings) {
    this.address = address;
    this.nodes = nodes;
    this.clock = settings.clock();
    this.channel = settings.dial().apply(address);
  }

  static ManagedChannel dial(String address, Login login) {
    return Grpc.newChannelBuilder("dns:///" + address, login.readCredentials())
        .directExecutor()
        .proxyDetector(_ -> null)
        .disableRetry()
        .disableServiceConfigLookUp()
        .maxInboundMessageSize(ACCEPTED_BYTES)
        // Pings only find a connection that a firewall has forgotten. On a slow network, they wait
        // behind the records, so they cannot find a frozen node quickly.
        .keepAliveTime(10, TimeUnit.SECONDS)
        .keepAliveTimeout(60, TimeUnit.SECONDS)
        .build();
  }

  boolean isConnected() {
    return channel.getState(false) == ConnectivityState.READY;
  }

  /** Disconnects when the open calls have ended. */
  void close() {
    channel.shutdown();
  }

  <I, O> O unary(MethodDescriptor<I, O> method, I request, String token, long ms, Context signal) {
    CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(ms, TimeUnit.MILLISECONDS);
    try {
      return ClientCalls.blockingUnaryCall(newCall(method, options, token, signal), request);
    } catch (StatusRuntimeException e) {
      throw Errors.from(e.getStatus(), e.getTrailers(), address);
    }
  }

  <I, O> ClientCall<I, O> newCall(
      MethodDescriptor<I, O> method, CallOptions options, String token, Context signal) {
    CancellableContext context = signal.withCancellation();
    Context outer = context.attach();
    try {
      return new WatchedCall<>(channel.newCall(method, options), token, context);
    } finally {
      context.detach(outer);
    }
  }

  /** Cancels the open calls while their node is frozen or cut off, so that they move on. */
  void watch(Context closed) {
    while (!channel.isTerminated() && clock.sleep(SILENCE_MS / 6, closed)) {
      long heard = heardAt;
      if (calls.isEmpty() || clock.now() - heard <= SILENCE_MS) continue;
      if (!nodes.isAlive(address) && heardAt == heard) calls.forEach(call -> call.cancel(SILENT));
      heardAt = clock.now();
    }
    channel.shutdownNow();
  }

  private static Metadata.Key<String> keyOf(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  private final class WatchedCall<I, O> extends SimpleForwardingClientCall<I, O> {
    private final String token;
    private final CancellableContext context;
    private volatile boolean isCancelled;
    private volatile boolean isClosed;

    WatchedCall(ClientCall<I, O> call, String token, CancellableContext context) {
      super(call);
      this.token = token;
      this.context = context;
    }

    @Override
    public void start(Listener<O> listener, Metadata headers) {
      headers.put(ACCEPTED, String.valueOf(ACCEPTED_BYTES));
      if (token != null) headers.put(AUTHORIZATION, "Bearer " + token);
      if (calls.isEmpty()) heardAt = clock.now();
      calls.add(context);
      var watcher =
          new SimpleForwardingClientCallListener<>(listener) {
            @Override
            public void onMessage(O message) {
              heardAt = clock.now();
              super.onMessage(message);
            }

            @Override
            public void onClose(Status status, Metadata trailers) {
              isClosed = true;
              calls.remove(context);
              boolean isWanted =
                  isCancelled || (context.isCancelled() && context.cancellationCause() != SILENT);
              if (!status.isOk() && !isWanted) {
                nodes.noteFailure(Link.this, Errors.from(status, trailers, address));
              }
              super.onClose(status, trailers);
            }
          };
      super.start(watcher, headers);
    }

    @Override
    public void cancel(String message, Throwable cause) {
      isCancelled = true;
      // The threads of the channel may have ended with its last call.
      if (!isClosed) super.cancel(message, cause);
    }
  }
}
