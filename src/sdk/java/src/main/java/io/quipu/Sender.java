package io.quipu;

import io.grpc.Context.CancellableContext;
import io.quipu.Connection.Layout;
import io.quipu.QuipuException.OutcomeUnknown;
import io.quipu.v1.InitProducerRequest;
import io.quipu.v1.LogRecord;
import io.quipu.v1.LogServiceGrpc;
import io.quipu.v1.ProduceRequest;
import io.quipu.v1.ProducerSequence;
import io.quipu.v1.RecordBatch;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.BiConsumer;

/**
 * Stores the records of one topic in batches, each exactly once.
 *
 * <p>A partition has at most one call in flight. Records that are added meanwhile form its next
 * batch, so batches grow with the load, and no record waits for a timer.
 */
final class Sender {
  static final int BUFFER_BYTES = 32 << 20;
  private static final long BATCH_BYTES_MAX = 1 << 20;
  /** Covers the framing of a record, and a part of its objects. */
  private static final int RECORD_OVERHEAD_BYTES = 64;
  private static final long REFRESH_MS = 10_000;
  /** The reasons for which a part of a refused batch may be accepted. */
  private static final Set<String> REASONS_TO_SPLIT =
      Set.of("BATCH_TOO_LARGE", "KEY_REQUIRED", "RECORD_TOO_LARGE");
  /** The partition has forgotten an idle producer, or lacks its last batches after a failover. */
  private static final Set<String> REASONS_TO_FENCE =
      Set.of("UNKNOWN_PRODUCER_ID", "OUT_OF_ORDER_SEQUENCE");

  final String topic;
  private final Session session;
  private final Connection connection;
  private final Clock clock;
  private final long bufferBytes;
  private final long timeoutMs;
  private final long producerId;
  private final CancellableContext abandoned;
  private final Map<Integer, Lane> lanes = new HashMap<>();
  private volatile Layout layout;
  private volatile long storedAt;
  private int keyless;
  private long pendingBytes;
  private boolean isClosed;

  Sender(Session session, String topic, long bufferBytes, long timeoutMs) {
    this.topic = topic;
    this.session = session;
    this.connection = session.connection;
    this.clock = connection.clock;
    this.bufferBytes = bufferBytes;
    this.timeoutMs = timeoutMs;
    this.abandoned = connection.closed.withCancellation();
    this.layout = connection.layoutOf(topic, connection.settings.timeoutMs(), abandoned);
    this.producerId = session.newProducerId();
    this.keyless = ThreadLocalRandom.current().nextInt(layout.count());
    session.repeat(REFRESH_MS, abandoned, () -> refresh(1_000));
  }

  /** Adds a record, after waiting while the buffer is full. The partition may be null. */
  CompletableFuture<RecordMetadata> add(
      LogRecord record, Integer partition, BiConsumer<LogRecord, QuipuException> onFailure) {
    Entry entry = new Entry(record, onFailure);
    int hash = partition == null && record.hasKey() ? Records.hash(record.getKey()) : -1;
    synchronized (this) {
      while (pendingBytes > bufferBytes && !isClosed) clock.await(this, Clock.FOREVER);
      if (isClosed) throw new QuipuException.Closed("the producer or its client is closed");
      entry.layout = layout;
      entry.addedAt = clock.now();
      int index = partition != null ? partition : place(hash, entry.layout.count());
      Lane lane = lanes.get(index);
      if (lane == null) {
        lane = new Lane(index);
        lanes.put(index, lane);
      }
      lane.waiting.add(entry);
      lane.waitingBytes += entry.bytes;
      pendingBytes += entry.bytes;
      if (lane.added++ == lane.finished) clock.start(lane::drain);
    }
    return entry.result;
  }

  /** Waits until the records added so far have an outcome. Returns how many of them have none. */
  synchronized long flush(long ms) {
    long deadline = clock.now() + ms;
    Map<Lane, Long> goals = new HashMap<>();
    for (Lane lane : lanes.values()) goals.put(lane, lane.added);
    while (true) {
      long pending = 0;
      for (var goal : goals.entrySet()) {
        pending += Math.max(goal.getValue() - goal.getKey().finished, 0);
      }
      if (pending == 0 || clock.now() >= deadline || Thread.currentThread().isInterrupted()) {
        return pending;
      }
      try {
        clock.await(this, deadline - clock.now());
      } catch (QuipuException.Interrupted e) {
        // The next round reports the pending records.
        continue;
      }
    }
  }

  /** Gives up the pending records after {@code ms}, or once they stall after a stop. */
  void close(long ms) {
    long closedAt = clock.now();
    synchronized (this) {
      isClosed = true;
      clock.signal(this);
    }
    boolean wasInterrupted = Thread.interrupted();
    while (flush(Math.clamp(ms, 10, 100)) > 0) {
      wasInterrupted |= Thread.interrupted();
      boolean hasStalled = clock.now() - Math.max(closedAt, storedAt) > Connection.STOP_TIMEOUT_MS;
      boolean isStopped = session.isStopped || wasInterrupted;
      if (clock.now() - closedAt >= ms || (isStopped && hasStalled)) abandoned.cancel(null);
    }
    abandoned.cancel(null);
    if (wasInterrupted) Thread.currentThread().interrupt();
  }

  private int place(int hash, int count) {
    if (hash >= 0) return hash % count;
    // Records without a key fill one batch, and then move on to the next partition.
    Lane lane = lanes.get(keyless);
    long bytes = lane == null ? 0 : lane.waitingBytes;
    if (bytes == 0 || bytes >= BATCH_BYTES_MAX / 2) keyless++;
    keyless %= count;
    return keyless;
  }

  private Layout refresh(long ms) {
    Layout latest = connection.layoutOf(topic, ms, abandoned);
    layout = latest;
    return latest;
  }

  /** Returns the layout of a topic that was created again, unless that would misplace keys. */
  private Layout move(Layout former, long ms) {
    Layout latest = refresh(ms);
    // The node may not know the new topic yet.
    if (latest.id().equals(former.id())) clock.sleep(100, abandoned);
    if (latest.count() == former.count()) return latest;
    String text = " was created again with another number of partitions: send the record again";
    throw new QuipuException.NotFound(topic + text, "UNKNOWN_TOPIC_ID", null);
  }

  /**
   * Completes the futures of a batch. Completing a future runs the application's callbacks, so each
   * future that has some is completed by a thread of its own. If a callback is added in between and
   * blocks, another thread takes over the rest.
   */
  private void publish(List<Entry> batch) {
    CompletableFuture<Boolean> done = new CompletableFuture<>();
    Runnable completeAll =
        () -> {
          for (Entry entry : batch) {
            if (entry.result.isDone()) continue;
            if (entry.result.getNumberOfDependents() > 0) clock.start(entry::complete);
            else entry.complete();
          }
          for (Entry entry : batch) {
            while (!entry.result.isDone()) Thread.yield();
          }
          done.complete(true);
        };
    do {
      clock.start(completeAll);
    } while (Clock.within(done, 100) == null);
  }

  private static final class Entry {
    final CompletableFuture<RecordMetadata> result = new CompletableFuture<>();
    final LogRecord record;
    final int bytes;
    final BiConsumer<LogRecord, QuipuException> onFailure;
    /** The topic for which the partition was chosen. */
    Layout layout;
    long addedAt;
    RecordMetadata stored;
    QuipuException failure;

    Entry(LogRecord record, BiConsumer<LogRecord, QuipuException> onFailure) {
      this.record = record;
      this.bytes = record.getSerializedSize() + RECORD_OVERHEAD_BYTES;
      this.onFailure = onFailure;
    }

    void complete() {
      if (failure == null) result.complete(stored);
      else result.completeExceptionally(failure);
    }
  }

  /** The records of one partition. One thread at a time drains them. */
  private final class Lane {
    // These four belong to the lock of the sender.
    final Queue<Entry> waiting = new ArrayDeque<>();
    long waitingBytes;
    /** The number of records that have ever been added, and of those that have an outcome. */
    long added;
    long finished;

    private final int partition;
    private final ProducerSequence.Builder sequence =
        ProducerSequence.newBuilder().setProducerId(producerId);
    /** True if a batch with the present sequence number may still arrive at the partition. */
    private boolean needsFence;

    Lane(int partition) {
      this.partition = partition;
    }

    void drain() {
      while (true) {
        List<Entry> batch = new ArrayList<>();
        Window.Call call = session.window.admit(bytesMax -> take(batch, bytesMax), abandoned);
        storeOrSplit(batch);
        call.release();
        publish(batch);
        synchronized (Sender.this) {
          for (Entry entry : batch) pendingBytes -= entry.bytes;
          finished += batch.size();
          clock.signal(Sender.this);
          if (finished == added) return;
        }
      }
    }

    /** Moves at least one record into a batch, and returns the size of the batch. */
    private long take(List<Entry> batch, long bytesMax) {
      synchronized (Sender.this) {
        String topicId = waiting.element().layout.id();
        long bytes = 0;
        for (Entry next = waiting.peek(); next != null; next = waiting.peek()) {
          boolean fits = bytes + next.bytes <= Math.min(bytesMax, BATCH_BYTES_MAX);
          if (bytes > 0 && !(fits && next.layout.id().equals(topicId))) break;
          bytes += next.bytes;
          batch.add(waiting.remove());
        }
        waitingBytes -= bytes;
        return bytes;
      }
    }

    private void storeOrSplit(List<Entry> batch) {
      try {
        long offset = store(batch);
        for (Entry entry : batch) entry.stored = new RecordMetadata(partition, offset++);
      } catch (RuntimeException | Error e) {
        // Even after a lack of memory, each record needs an outcome, or `flush` would never end.
        QuipuException error =
            e instanceof QuipuException known ? known : new OutcomeUnknown(e.toString(), "", e);
        boolean isRefused = REASONS_TO_SPLIT.contains(error.reason()) && !error.isTemporary();
        if (isRefused && batch.size() > 1) {
          // One invalid record must not fail the others.
          storeOrSplit(batch.subList(0, batch.size() / 2));
          storeOrSplit(batch.subList(batch.size() / 2, batch.size()));
          return;
        }
        needsFence |= !isRefused;
        for (Entry entry : batch) {
          entry.failure = error;
          entry.onFailure.accept(entry.record, error);
        }
      }
    }

    /** Stores a batch, and returns the offset of its first record. */
    private long store(List<Entry> batch) {
      Layout target = batch.getFirst().layout;
      // Waiting behind other records does not count, unless this partition is failing.
      long deadline = Math.max(batch.getLast().addedAt, needsFence ? 0 : storedAt) + timeoutMs;
      RecordBatch.Builder records = RecordBatch.newBuilder();
      for (Entry entry : batch) records.addRecords(entry.record);
      var request = ProduceRequest.newBuilder().setTopic(topic).setPartition(partition);
      request.setBatch(records);
      while (true) {
        if (needsFence) fence(deadline - clock.now());
        request.setTopicId(target.id()).setProducer(sequence);
        try {
          var method = LogServiceGrpc.getProduceMethod();
          var stored = connection.call(method, request.build(), deadline - clock.now(), abandoned);
          sequence.setBaseSequence((sequence.getBaseSequence() + batch.size()) & Integer.MAX_VALUE);
          storedAt = clock.now();
          return stored.getBaseOffset();
        } catch (QuipuException e) {
          if (e.reason().equals("UNKNOWN_TOPIC_ID")) target = move(target, deadline - clock.now());
          // The partition would know this batch if an earlier attempt had stored it.
          else if (REASONS_TO_FENCE.contains(e.reason())) needsFence = true;
          else throw e;
        }
      }
    }

    /** Begins a new epoch, so that a batch that was given up cannot arrive after later ones. */
    private void fence(long ms) {
      var request = InitProducerRequest.newBuilder().setTopic(topic).setPartition(partition);
      request.setProducerId(sequence.getProducerId());
      try {
        var next =
            connection.call(LogServiceGrpc.getInitProducerMethod(), request.build(), ms, abandoned);
        sequence.setProducerId(next.getProducerId()).setProducerEpoch(next.getProducerEpoch());
        sequence.setBaseSequence(next.getNextSequence());
        needsFence = false;
      } catch (OutcomeUnknown e) {
        // Only the outcome of the fence is unknown. The records were not sent.
        throw Errors.unavailable(e.getMessage());
      }
    }
  }
}
