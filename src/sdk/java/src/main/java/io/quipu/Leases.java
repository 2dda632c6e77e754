package io.quipu;

import io.grpc.Context.CancellableContext;
import io.quipu.v1.Delivery;
import io.quipu.v1.ExtendRequest;
import io.quipu.v1.NackRequest;
import io.quipu.v1.QueueServiceGrpc;
import io.quipu.v1.ReceiveRequest;
import java.util.ArrayDeque;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ThreadLocalRandom;

/**
 * A running worker: it leases jobs, runs their handlers, and keeps their leases meanwhile.
 *
 * <p>A worker that leases only for idle handlers waits for a commit before each job, and one that
 * leases many jobs keeps them from other workers. So it leases ahead twice as many jobs as it has
 * finished in the last tick.
 */
final class Leases {
  private static final long TICK_MS = 100;
  /** The time after which an unstarted job returns to the queue. */
  private static final long HOLD_MS = 1_000;
  /** A stopping worker lets its last Receive end, because a cancelled one leaves jobs leased. */
  private static final long RECEIVE_WAIT_MS = 2_000;

  private final Connection connection;
  private final Clock clock;
  private final String queue;
  private final Limits limits;
  private final Handler<Delivery, ?> handler;
  private final CancellableContext stopped;
  private final Outbox outbox;
  /** Handlers that compute on virtual threads would starve those that extend their leases. */
  private final ExecutorService threads;
  private final Set<Lease> running = new HashSet<>();
  private final Queue<Lease> held = new ArrayDeque<>();
  private volatile boolean isStopped;
  private boolean hasBacklog;
  private int finishedInThisTick;
  private int finishedInLastTick;

  record Limits(int concurrency, int prefetch, long leaseMs, long timeoutMs) {}

  /** A job of this worker. Its fields belong to the worker's lock. */
  private static final class Lease {
    final Delivery job;
    /** A time before the beginning of the lease, or of its last extension. */
    long leasedAt;
    /** The time at which the job arrived, and later that at which its handler began. */
    long since;
    boolean isExtending;
    Thread thread;
    /** The reason for which the handler was interrupted. */
    QuipuException cancellation;

    Lease(Delivery job, long leasedAt, long since) {
      this.job = job;
      this.leasedAt = leasedAt;
      this.since = since;
    }
  }

  Leases(
      Connection connection,
      String queue,
      Limits limits,
      Handler<Delivery, ?> handler,
      CancellableContext stopped) {
    this.connection = connection;
    this.clock = connection.clock;
    this.queue = queue;
    this.limits = limits;
    this.handler = handler;
    this.stopped = stopped;
    this.outbox = new Outbox(connection, stopped, () -> clock.signal(this));
    this.threads =
        Executors.newCachedThreadPool(
            Thread.ofPlatform().name("quipu " + queue + " ", 1).daemon().factory());
  }

  /** Works until the stop or a final error, and then until all outcomes are sent. */
  void run() {
    stopped.addListener(_ -> stop(), Runnable::run);
    CompletableFuture<Boolean> ended = CompletableFuture.supplyAsync(this::work, clock::start);
    boolean wasInterrupted = false;
    try {
      while (true) {
        try {
          if (Clock.within(ended, TICK_MS) != null) return;
        } catch (QuipuException.Interrupted e) {
          wasInterrupted |= Thread.interrupted();
          stopped.cancel(null);
        }
        tick();
      }
    } finally {
      threads.shutdown();
      if (wasInterrupted) Thread.currentThread().interrupt();
    }
  }

  private synchronized void stop() {
    isStopped = true;
    giveBack(clock.now());
    clock.signal(this);
  }

  private boolean work() {
    try {
      while (!isStopped) leaseJobs();
      return true;
    } finally {
      stop();
      synchronized (this) {
        while (!running.isEmpty() || !outbox.isEmpty()) clock.await(this, TICK_MS);
      }
    }
  }

  private void leaseJobs() {
    int count;
    boolean isPrefetch;
    synchronized (this) {
      count = countWanted();
      isPrefetch = countIdle() <= 0;
      if (count == 0) {
        clock.await(this, TICK_MS);
        return;
      }
    }
    List<Lease> leases = receive(count, isPrefetch);
    synchronized (this) {
      hasBacklog = leases.size() == count;
      held.addAll(leases);
      startJobs();
    }
  }

  private int countIdle() {
    return limits.concurrency - running.size() - held.size();
  }

  /** Returns the number of jobs to lease, or 0 if a call is not worthwhile yet. */
  private int countWanted() {
    int ahead = Math.min(2 * Math.max(finishedInThisTick, finishedInLastTick), limits.prefetch);
    int count = Math.min(countIdle() + ahead, Outbox.JOBS_PER_CALL_MAX);
    boolean isWorthwhile = countIdle() > 0 || (hasBacklog && count > 0 && 2 * count >= ahead);
    return isWorthwhile && !outbox.isFull() ? count : 0;
  }

  /** Leases jobs, maybe none. Repeats the call until it succeeds, or fails for good. */
  private List<Lease> receive(int count, boolean isPrefetch) {
    var request = ReceiveRequest.newBuilder().setGroup(queue).setMaxRecords(count);
    request.setLeaseMs(limits.leaseMs).setPrefetch(isPrefetch);
    request.setWaitMs(isPrefetch ? 0 : (int) Math.min(RECEIVE_WAIT_MS, limits.leaseMs / 4));
    // With this id, a repeated call returns the jobs of a lost response.
    request.setCallId(ThreadLocalRandom.current().nextLong());
    Retries retries = connection.retries("receiving from " + queue);
    long timeoutMs = Math.max(limits.leaseMs, Connection.STOP_TIMEOUT_MS);
    long leasedAt = clock.now();
    for (int repetition = 0; !isStopped; repetition++) {
      try {
        var method = QueueServiceGrpc.getReceiveMethod();
        request.setRepetition(repetition);
        var response = connection.attempt(method, request.build(), timeoutMs, connection.closed);
        if (response.hasQueueFull()) Session.LOG.warn("{}", response.getQueueFull().getMessage());
        long now = clock.now();
        List<Lease> leases =
            response.getDeliveriesList().stream().map(it -> new Lease(it, leasedAt, now)).toList();
        // After a slow or repeated call, the leases may be nearly over.
        return now - leasedAt > limits.leaseMs / 2 ? extend(leases, limits.leaseMs) : leases;
      } catch (QuipuException e) {
        if (!retries.allows(e)) throw e;
        retries.pause(e, stopped, Clock.FOREVER);
      }
    }
    return List.of();
  }

  /** Returns the leases that the worker still has. */
  private List<Lease> extend(List<Lease> leases, long timeoutMs) {
    if (leases.isEmpty()) return leases;
    long leasedAt = clock.now();
    var request = ExtendRequest.newBuilder().setLeaseMs(limits.leaseMs);
    for (Lease lease : leases) request.addReceipts(lease.job.getReceipt());
    var method = QueueServiceGrpc.getExtendMethod();
    var lost = connection.call(method, request.build(), timeoutMs, connection.closed).getLostList();
    List<Lease> kept = leases.stream().filter(it -> !lost.contains(it.job.getReceipt())).toList();
    synchronized (this) {
      for (Lease lease : kept) {
        lease.leasedAt = leasedAt;
        lease.isExtending = false;
      }
    }
    return kept;
  }

  private void keep(Lease lease, long timeoutMs) {
    String text = "the lease of the job has ended";
    try {
      if (extend(List.of(lease), timeoutMs).isEmpty()) cancel(lease, text);
    } catch (QuipuException e) {
      cancel(lease, text + ": " + e.getMessage());
    }
  }

  private synchronized void cancel(Lease lease, String why) {
    lease.cancellation = new QuipuException(why, "", null);
    if (lease.thread != null) lease.thread.interrupt();
  }

  private void startJobs() {
    for (Lease lease = nextJob(); lease != null; lease = nextJob()) {
      Lease first = lease;
      threads.execute(() -> runJobs(first));
    }
  }

  /** Returns a job that now counts as running, or null. */
  private Lease nextJob() {
    long now = clock.now();
    giveBack(now);
    if (running.size() >= limits.concurrency || held.isEmpty()) return null;
    Lease lease = held.remove();
    lease.since = now;
    running.add(lease);
    return lease;
  }

  private void runJobs(Lease first) {
    Lease lease = first;
    while (lease != null) {
      Throwable failure = handle(lease);
      boolean isInTime;
      Lease ended = lease;
      synchronized (this) {
        lease.thread = null;
        // The interrupt for this job must not reach the next one.
        Thread.interrupted();
        // DURABILITY: after the end of its lease, a handler may return without having finished.
        if (lease.cancellation != null) failure = lease.cancellation;
        isInTime = finish(lease, failure);
        lease = nextJob();
        if (countWanted() > 0) clock.signal(this);
      }
      if (isInTime) logFailure(ended.job, failure);
      else Session.LOG.warn("the result for {} came too late", Outbox.nameOf(ended.job));
    }
  }

  /** Returns the failure of the handler, or null. */
  private Throwable handle(Lease lease) {
    synchronized (this) {
      if (lease.cancellation != null) return lease.cancellation;
      lease.thread = Thread.currentThread();
    }
    try {
      handler.handle(lease.job);
      return null;
    } catch (Exception | Error e) {
      return e;
    }
  }

  /** Returns false if the job has an outcome already. */
  private boolean finish(Lease lease, Throwable failure) {
    if (!running.remove(lease)) return false;
    outbox.push(lease.job, failure == null ? null : nackOf(failure));
    if (clock.now() - lease.since < TICK_MS) finishedInThisTick++;
    return true;
  }

  private synchronized void tick() {
    long now = clock.now();
    finishedInLastTick = finishedInThisTick;
    finishedInThisTick = 0;
    for (Lease lease : List.copyOf(running)) {
      if (now - lease.since > limits.timeoutMs) {
        String limit = limits.timeoutMs + " ms";
        cancel(lease, "the handler has exceeded its processingTimeout of " + limit);
        finish(lease, lease.cancellation);
        logFailure(lease.job, lease.cancellation);
      } else if (!lease.isExtending && now - lease.leasedAt > limits.leaseMs / 3) {
        lease.isExtending = true;
        long leftMs = lease.leasedAt + limits.leaseMs - now;
        clock.start(() -> keep(lease, leftMs));
      }
    }
    startJobs();
  }

  /** Returns the jobs that have waited too long. One that starts needs time to extend its lease. */
  private void giveBack(long now) {
    for (Lease it = held.peek(); it != null; it = held.peek()) {
      boolean isOverdue = now - it.since > HOLD_MS || now - it.leasedAt > limits.leaseMs * 3 / 4;
      if (!isStopped && !isOverdue) return;
      outbox.push(held.remove().job, postponed(0));
    }
  }

  private static void logFailure(Delivery job, Throwable failure) {
    if (failure == null || failure instanceof Retry) return;
    Session.LOG.warn("{} has failed in attempt {}", Outbox.nameOf(job), job.getAttempt(), failure);
  }

  private static NackRequest nackOf(Throwable failure) {
    if (failure instanceof Retry retry) return postponed(retry.afterMs);
    String text = Objects.requireNonNullElse(failure.getMessage(), failure.toString());
    var nack = NackRequest.newBuilder().setError(text.substring(0, Math.min(text.length(), 200)));
    return nack.setDeadLetter(failure instanceof Reject).build();
  }

  private static NackRequest postponed(long ms) {
    return NackRequest.newBuilder().setPostpone(true).setRetryAfterMs(ms).build();
  }
}
