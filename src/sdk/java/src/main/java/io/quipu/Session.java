package io.quipu;

import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import io.quipu.v1.InitProducerRequest;
import io.quipu.v1.LogServiceGrpc;
import io.quipu.v1.ProducerSequence;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedDeque;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** What the topics, producers and loops of one client share, and the order in which they stop. */
final class Session {
  static final Logger LOG = LoggerFactory.getLogger("io.quipu");
  /** Below the five minutes for which a partition recognizes a repeated batch. */
  static final long SEND_TIMEOUT_MS_MAX = 240_000;

  final Connection connection;
  final Window window;
  /** The limit for a call that stores records. */
  final long sendTimeoutMs;
  final Set<Producer<?>> producers = ConcurrentHashMap.newKeySet();
  /** Producer ids with an unused epoch, for conditional appends. */
  final Deque<ProducerSequence> idleProducerIds = new ConcurrentLinkedDeque<>();
  final CancellableContext stopped;
  /** Repeats the state of {@link #stopped}, which takes a lock to read. */
  volatile boolean isStopped;

  private final Clock clock;
  private final Map<String, Sender> senders = new ConcurrentHashMap<>();
  /** The loops and single calls for which {@link #close} waits. */
  private int tasks;
  private boolean areSendersClosed;
  private long logsFailureAt;

  Session(Connection connection) {
    this.connection = connection;
    this.clock = connection.clock;
    this.window = new Window(clock);
    this.sendTimeoutMs = Math.min(connection.settings.timeoutMs(), SEND_TIMEOUT_MS_MAX);
    this.stopped = connection.closed.withCancellation();
    repeat(60_000, connection.closed, () -> connection.discover(1_000));
  }

  /** Refreshes something periodically. If the cause of an error lasts, other calls report it. */
  void repeat(long intervalMs, Context signal, Runnable refresh) {
    clock.start(
        () -> {
          while (clock.sleep(intervalMs, signal)) {
            try {
              refresh.run();
            } catch (QuipuException e) {
              LOG.debug("a refresh has failed, and the next one tries again", e);
            }
          }
        });
  }

  long newProducerId() {
    var request = InitProducerRequest.getDefaultInstance();
    try {
      return connection.call(LogServiceGrpc.getInitProducerMethod(), request).getProducerId();
    } catch (QuipuException.OutcomeUnknown e) {
      // An unused id changes nothing, and no record was sent.
      throw new QuipuException.Unavailable(e.getMessage(), e.reason(), e);
    }
  }

  <T> Producer<T> openProducer(String topic, Codec<T> codec, Producer.Options options) {
    Sender sender = new Sender(this, topic, options.bufferBytes, options.deliveryTimeoutMs);
    Producer<T> producer = new Producer<>(this, sender, codec);
    synchronized (this) {
      checkSendersOpen();
      producers.add(producer);
    }
    return producer;
  }

  /** Returns the sender in which the single sends to a topic share their batches. */
  Sender sharedSender(String topic) {
    Sender shared = senders.get(topic);
    if (shared != null) return shared;
    Sender opened = new Sender(this, topic, Sender.BUFFER_BYTES, sendTimeoutMs);
    synchronized (this) {
      checkSendersOpen();
      shared = senders.computeIfAbsent(topic, _ -> opened);
    }
    if (shared != opened) opened.close(0);
    return shared;
  }

  /** Reports a record that has failed in the background. */
  void logFailure(String topic, Throwable error) {
    synchronized (this) {
      // If the log goes to Quipu, a message for each failure would cause the next one.
      if (clock.now() < logsFailureAt) return;
      logsFailureAt = clock.now() + 10_000;
    }
    // The sender must not wait for an appender, which may wait for the sender.
    clock.start(() -> LOG.error("records for {} have failed: {}", topic, error.getMessage()));
  }

  /** Registers a task for which {@link #close} waits until {@link #leave}. */
  synchronized void enter() {
    // An empty loop would look like an empty topic.
    checkSendersOpen();
    tasks++;
  }

  synchronized void leave() {
    tasks--;
    clock.signal(this);
  }

  void stop() {
    isStopped = true;
    stopped.cancel(null);
  }

  void close() {
    stop();
    long deadline = clock.now() + connection.settings.timeoutMs();
    Clock.uninterruptibly(() -> awaitTasks(deadline));
    // Closing one after the other would add up their timeouts.
    List<CompletableFuture<Void>> closing = new ArrayList<>();
    for (var it : producers) closing.add(CompletableFuture.runAsync(it::close, clock::start));
    for (Sender it : senders.values()) {
      closing.add(CompletableFuture.runAsync(() -> it.close(Clock.FOREVER), clock::start));
    }
    RuntimeException first = null;
    for (CompletableFuture<Void> closed : closing) {
      try {
        closed.join();
      } catch (CompletionException e) {
        RuntimeException error = e.getCause() instanceof QuipuException cause ? cause : e;
        if (first == null) first = error;
        else first.addSuppressed(error);
      }
    }
    connection.closed.cancel(null);
    if (first != null) throw first;
  }

  private synchronized void awaitTasks(long deadline) {
    while (tasks > 0 && clock.now() < deadline) clock.await(this, deadline - clock.now());
    if (tasks > 0) LOG.warn("closing although loops are busy, so their records will be repeated");
    areSendersClosed = true;
  }

  private void checkSendersOpen() {
    if (areSendersClosed) throw new QuipuException.Closed("the client is closed");
  }
}
