package io.quipu;

import io.grpc.Context.CancellableContext;
import io.quipu.v1.Delivery;
import java.time.Duration;

/**
 * The settings of a worker of a queue, and the methods that run it.
 *
 * <p>A job is finished when its handler has returned. After an exception, it is redelivered: see
 * also {@link Reject} and {@link Retry}. A handler is interrupted when its lease is lost, and at
 * the processing timeout. After {@link Client#stop}, running handlers finish, and unstarted jobs
 * return to the queue.
 */
public final class Worker<T> {
  static final long LEASE_MS_MAX = 43_200_000;

  private final Session session;
  private final String queue;
  private final Codec<T> codec;
  private int concurrency = 1;
  private int prefetch = 256;
  /** 0 selects the default. */
  private long leaseMs;
  private long timeoutMs = 1_800_000;

  Worker(Session session, String queue, Codec<T> codec) {
    this.session = session;
    this.queue = queue;
    this.codec = codec;
  }

  /** Sets the number of handler threads, at most 1,000. The default is 1. */
  public Worker<T> concurrency(int threads) {
    concurrency = Errors.checked("concurrency", threads, 1, Outbox.JOBS_PER_CALL_MAX);
    return this;
  }

  /** Sets the most jobs that are leased in advance, at most 1,000. The default is 256. */
  public Worker<T> prefetch(int jobs) {
    prefetch = Errors.checked("prefetch", jobs, 0, Outbox.JOBS_PER_CALL_MAX);
    return this;
  }

  /** Sets the time after which the jobs of a crashed worker are redelivered: 30 seconds. */
  public Worker<T> lease(Duration lease) {
    leaseMs = Errors.checked("lease", lease, 1_000, LEASE_MS_MAX);
    return this;
  }

  /** Sets the time after which a job fails, unless its lease is longer: 30 minutes. */
  public Worker<T> processingTimeout(Duration timeout) {
    timeoutMs = Errors.checked("processingTimeout", timeout, 1_000, Clock.FOREVER);
    return this;
  }

  /** Lets a handler keep its job forever. */
  public Worker<T> noProcessingTimeout() {
    timeoutMs = Clock.FOREVER;
    return this;
  }

  /** Works until a stop or an interrupt. The worker waits out outages, so any error is final. */
  public void run(Handler<Job<T>, ?> handler) {
    Loop.runHere(session, loop(handler));
  }

  /** Like {@link #run}, in the background once the queue is found. A later failure is logged. */
  public Loop runAsync(Handler<Job<T>, ?> handler) {
    Admin.findQueue(session.connection, queue);
    return new Loop(session, "worker " + queue, loop(handler));
  }

  /** Returns the loop for the present settings. */
  private Handler<CancellableContext, RuntimeException> loop(Handler<Job<T>, ?> handler) {
    long lease = leaseMs > 0 ? leaseMs : Math.min(timeoutMs, 30_000);
    var limits = new Leases.Limits(concurrency, prefetch, lease, Math.max(timeoutMs, lease));
    Handler<Delivery, Exception> decoding = it -> handler.handle(Records.decode(it, codec));
    return stopped -> new Leases(session.connection, queue, limits, decoding, stopped).run();
  }
}
