package io.quipu;

import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import io.quipu.v1.AckRequest;
import io.quipu.v1.Delivery;
import io.quipu.v1.NackRequest;
import io.quipu.v1.QueueServiceGrpc;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/**
 * Reports the outcomes of jobs. An outcome is sent at once, unless a call of the same kind is
 * running. It then goes with the next call, so batches grow with the load.
 */
final class Outbox {
  static final int JOBS_PER_CALL_MAX = 1_000;
  /** Each error text needs a call of its own. */
  private static final int KINDS_MAX = 48;

  private final Connection connection;
  private final Context stopped;
  /** Ends the calls that began before the stop. */
  private final CancellableContext overdue;
  private final Runnable onSent;
  /** The waiting jobs of each running call. A partition without a leader holds up no other. */
  private final Map<Kind, List<Delivery>> kinds = new HashMap<>();
  /** The number of outcomes that the cluster has not confirmed. */
  private int count;

  private record Kind(String topic, int partition, NackRequest nack) {}

  Outbox(Connection connection, Context stopped, Runnable onSent) {
    this.connection = connection;
    this.stopped = stopped;
    this.overdue = connection.closed.withCancellation();
    this.onSent = onSent;
    stopped.addListener(
        _ -> {
          connection.clock.sleep(Connection.STOP_TIMEOUT_MS, overdue);
          overdue.cancel(null);
        },
        connection.clock::start);
  }

  static String nameOf(Delivery job) {
    String partition = job.getTopic() + "/" + job.getPartition();
    return "the job of " + partition + " at offset " + job.getOffset();
  }

  synchronized boolean isEmpty() {
    return count == 0;
  }

  /** Returns true if further jobs would pile up here until their leases end. */
  synchronized boolean isFull() {
    return count >= JOBS_PER_CALL_MAX || kinds.size() >= KINDS_MAX;
  }

  /** Ends a lease with the fields of a Nack, or with an Ack if {@code nack} is null. */
  synchronized void push(Delivery job, NackRequest nack) {
    Kind kind = new Kind(job.getTopic(), job.getPartition(), nack);
    List<Delivery> waiting = kinds.get(kind);
    if (waiting == null) {
      waiting = new ArrayList<>();
      kinds.put(kind, waiting);
      connection.clock.start(() -> drain(kind));
    }
    waiting.add(job);
    count++;
  }

  private void drain(Kind kind) {
    List<Delivery> jobs = take(kind, 0);
    while (!jobs.isEmpty()) {
      report(jobs, kind.nack);
      jobs = take(kind, jobs.size());
      onSent.run();
    }
  }

  private synchronized List<Delivery> take(Kind kind, int reported) {
    count -= reported;
    List<Delivery> waiting = kinds.get(kind);
    List<Delivery> first = waiting.subList(0, Math.min(waiting.size(), JOBS_PER_CALL_MAX));
    List<Delivery> jobs = List.copyOf(first);
    first.clear();
    if (jobs.isEmpty()) kinds.remove(kind);
    return jobs;
  }

  private void report(List<Delivery> jobs, NackRequest nack) {
    try {
      List<String> lost = send(jobs.stream().map(Delivery::getReceipt).toList(), nack);
      for (Delivery job : jobs) {
        if (lost.contains(job.getReceipt())) warn(job, "its lease had ended");
      }
    } catch (QuipuException e) {
      for (Delivery job : jobs) warn(job, "its outcome is not stored: " + e.getMessage());
    }
  }

  /** Returns the lost receipts. */
  private List<String> send(List<String> receipts, NackRequest nack) {
    boolean isStopped = stopped.isCancelled();
    long ms = isStopped ? Connection.STOP_TIMEOUT_MS : connection.settings.timeoutMs();
    Context signal = isStopped ? connection.closed : overdue;
    if (nack == null) {
      var request = AckRequest.newBuilder().addAllReceipts(receipts).build();
      return connection.call(QueueServiceGrpc.getAckMethod(), request, ms, signal).getLostList();
    }
    var request = nack.toBuilder().addAllReceipts(receipts).build();
    return connection.call(QueueServiceGrpc.getNackMethod(), request, ms, signal).getLostList();
  }

  private static void warn(Delivery job, String cause) {
    Session.LOG.warn("{} may run again, because {}", nameOf(job), cause);
  }
}
