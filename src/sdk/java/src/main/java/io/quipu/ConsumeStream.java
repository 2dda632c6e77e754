package io.quipu;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import io.grpc.Metadata;
import io.grpc.Status;
import io.quipu.v1.ConsumeRequest;
import io.quipu.v1.ConsumeResponse;
import io.quipu.v1.LogServiceGrpc;
import java.util.ArrayDeque;
import java.util.Queue;

/** A Consume call with a blocking interface. One thread at a time may send, and one receive. */
final class ConsumeStream extends ClientCall.Listener<ConsumeResponse> {
  /** The number of messages that gRPC parses while the application processes an earlier one. */
  private static final int READ_AHEAD = 4;

  private final String address;
  private final Clock clock;
  private final CancellableContext context;
  private final ClientCall<ConsumeRequest, ConsumeResponse> call;
  private final Queue<ConsumeResponse> responses = new ArrayDeque<>();
  private Status status;
  private Metadata trailers;

  ConsumeStream(Link link, String token, Clock clock, Context signal) {
    this.address = link.address;
    this.clock = clock;
    this.context = signal.withCancellation();
    var method = LogServiceGrpc.getConsumeMethod();
    this.call = link.newCall(method, CallOptions.DEFAULT, token, context);
    call.start(this, new Metadata());
    call.request(READ_AHEAD);
  }

  void send(ConsumeRequest.Builder request) {
    call.sendMessage(request.build());
  }

  /** Returns the next response, or null after {@code ms} or the regular end of the stream. */
  ConsumeResponse poll(long ms) {
    ConsumeResponse response;
    synchronized (this) {
      if (responses.isEmpty() && status == null) clock.await(this, ms);
      response = responses.poll();
      if (response == null && status != null && !status.isOk()) {
        throw Errors.from(status, trailers, address);
      }
    }
    if (response != null) call.request(1);
    return response;
  }

  synchronized boolean hasEnded() {
    return responses.isEmpty() && status != null && status.isOk();
  }

  /** Ends the call. With the cause {@link Link#SILENT}, the next one chooses a node again. */
  void cancel(Throwable cause) {
    context.cancel(cause);
  }

  @Override
  public synchronized void onMessage(ConsumeResponse response) {
    responses.add(response);
    clock.signal(this);
  }

  @Override
  public synchronized void onClose(Status status, Metadata trailers) {
    this.status = status;
    this.trailers = trailers;
    clock.signal(this);
  }
}
