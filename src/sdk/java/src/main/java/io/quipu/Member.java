package io.quipu;

import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import io.quipu.v1.Assignment;
import io.quipu.v1.ConsumeCommit;
import io.quipu.v1.ConsumeJoin;
import io.quipu.v1.ConsumeJoined;
import io.quipu.v1.ConsumeLeave;
import io.quipu.v1.ConsumeRequest;
import io.quipu.v1.ConsumeResponse;
import io.quipu.v1.ConsumeRevokeAck;
import io.quipu.v1.LostReason;
import io.quipu.v1.StoredRecord;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;

/**
 * A member of a consumer group. The files in {@code proto/transcripts} specify its behavior.
 *
 * <p>The node paces the member by its commits, so the buffer holds about a second of work. If the
 * stream breaks, the next one continues after the last record that the application has taken. The
 * application's thread and the member's own share all state under the member's lock.
 */
final class Member implements AutoCloseable {
  private static final long TICK_MS = 100;
  /** Lets the node notice a processing timeout first, because it then reassigns the partitions. */
  private static final long HANG_GRACE_MS = 1_000;
  /** The time for which a member that rejoins only to commit waits for its former partitions. */
  private static final long RESUME_WAIT_MS = 1_000;
  private static final long NEVER = Clock.FOREVER;

  /** What the application holds after {@link #next}: a gap, or records with their assignments. */
  final List<StoredRecord> records = new ArrayList<>();
  final List<Assignment> sources = new ArrayList<>();
  Gap gap;

  private final Connection connection;
  private final Clock clock;
  private final ConsumeJoin join;
  /** Ends the member's thread without a further call. */
  private final CancellableContext abandoned;
  /** The partitions of the open stream by assignment id, and those that the next may resume. */
  private final Map<Long, Partition> assigned = new HashMap<>();
  private final Map<String, Partition> former = new HashMap<>();
  private final List<Partition> inHand = new ArrayList<>();
  private final Queue<Chunk> buffer = new ArrayDeque<>();
  private ConsumeStream stream;
  private ConsumeJoined joined;
  private RuntimeException failure;
  private long heardAt;
  /** The time at which the node has confirmed the open stream. */
  private long joinedAt = NEVER;
  private long busySince = NEVER;
  private boolean hasTakenChunk;
  /** True from a processing timeout until the application asks for more. */
  private boolean isHanging;
  private boolean isStopped;
  private boolean isLeaving;
  private boolean hasSentLeave;
  private boolean hasEnded;

  /** An assigned partition. Each of its offsets is exclusive, and at most the one before it. */
  private static final class Partition {
    Assignment assignment;
    long taken;
    long processed;
    /** The last commit on the present stream. */
    long committed;
    boolean hasProgress;
    boolean isRevoked;
    boolean isInHand;
  }

  /** A message of the node. The application has taken its records before {@code next}. */
  private static final class Chunk {
    final Partition partition;
    final List<StoredRecord> records;
    final long nextOffset;
    final Gap gap;
    int next;

    Chunk(Partition partition, List<StoredRecord> records, long nextOffset, Gap gap) {
      this.partition = partition;
      this.records = records;
      this.nextOffset = nextOffset;
      this.gap = gap;
    }
  }

  Member(Connection connection, ConsumeJoin join, Context stopped) {
    this.connection = connection;
    this.clock = connection.clock;
    this.join = join;
    this.abandoned = connection.closed.withCancellation();
    stopped.addListener(_ -> stop(), Runnable::run);
    clock.start(this::run);
  }

  /**
   * Marks all that the application holds as processed, and waits for the next records or gap. An
   * incomplete batch waits for {@code waitMs}. Returns false after a stop or an interrupt.
   */
  synchronized boolean next(int max, long waitMs) {
    finish();
    long dueAt = NEVER;
    try {
      while (!isStopped && !Thread.currentThread().isInterrupted()) {
        long now = clock.now();
        checkLease(now);
        if (failure != null) throw failure;
        int buffered = waitMs > 0 ? countBuffered() : 0;
        dueAt = buffered > 0 ? Math.min(dueAt, now + waitMs) : NEVER;
        boolean isFilling = buffered > 0 && buffered < max && now < dueAt;
        if (!isFilling && take(max, now)) return true;
        clock.await(this, dueAt - now);
      }
    } catch (QuipuException.Interrupted e) {
      return false;
    }
    return false;
  }

  /** Commits the processed records, and leaves the group. */
  @Override
  public void close() {
    long deadline = clock.now() + Connection.STOP_TIMEOUT_MS;
    boolean isUnconfirmed;
    synchronized (this) {
      isLeaving = true;
      busySince = NEVER;
      leaveIfReady();
      clock.signal(this);
      Clock.uninterruptibly(
          () -> {
            while (!hasEnded && needsStream() && clock.now() < deadline) {
              clock.await(this, deadline - clock.now());
            }
          });
      closeStream(null);
      isUnconfirmed = failure == null && needsStream();
    }
    abandoned.cancel(null);
    if (isUnconfirmed) warn("may get its last records again, because their commit is unconfirmed");
  }

  private synchronized void stop() {
    isStopped = true;
    clock.signal(this);
  }

  private void finish() {
    for (Partition partition : inHand) {
      partition.processed = partition.taken;
      partition.hasProgress = true;
    }
    // The node sends more only after a commit.
    if (hasTakenChunk) commit();
    hasTakenChunk = false;
    for (Partition partition : inHand) {
      partition.isInHand = false;
      if (partition.isRevoked) release(partition);
    }
    inHand.clear();
    records.clear();
    sources.clear();
    gap = null;
    busySince = NEVER;
    if (isHanging) clock.signal(this);
    isHanging = false;
  }

  private int countBuffered() {
    return buffer.stream().mapToInt(chunk -> chunk.records.size() - chunk.next).sum();
  }

  /** Returns false if nothing has arrived. */
  private boolean take(int max, long now) {
    while (records.size() < max && gap == null && !buffer.isEmpty()) {
      Chunk chunk = buffer.element();
      Partition partition = chunk.partition;
      if (chunk.gap != null && !records.isEmpty()) break;
      while (records.size() < max && chunk.next < chunk.records.size()) {
        StoredRecord record = chunk.records.get(chunk.next++);
        records.add(record);
        sources.add(partition.assignment);
        partition.taken = record.getOffset() + 1;
      }
      if (chunk.next == chunk.records.size()) {
        partition.taken = chunk.nextOffset;
        hasTakenChunk = true;
        buffer.remove();
      }
      if (!partition.isInHand) inHand.add(partition);
      partition.isInHand = true;
      busySince = now;
      gap = chunk.gap;
      if (gap == null && records.isEmpty()) finish();
    }
    return !inHand.isEmpty();
  }

  private void run() {
    RuntimeException error = null;
    try {
      stayInGroup();
    } catch (RuntimeException | Error e) {
      error = e instanceof RuntimeException known ? known : new QuipuException(e.toString(), "", e);
    }
    synchronized (this) {
      // After a stop, `close` warns instead.
      if (!isLeaving) failure = error;
      hasEnded = true;
      clock.signal(this);
    }
  }

  private void stayInGroup() {
    Retries retries = connection.retries("joining the group " + join.getGroup());
    long deadline = clock.now() + connection.settings.timeoutMs();
    while (!abandoned.isCancelled()) {
      try {
        readStream(retries);
        return;
      } catch (QuipuException e) {
        connection.checkOpen();
        if (!retries.allows(e)) throw e;
        synchronized (this) {
          if (joined == null && clock.now() > deadline) throw retries.timedOut(e);
          if (e.reason().equals("SLOW_CONSUMER")) hang();
        }
        retries.pause(e, abandoned, NEVER);
        synchronized (this) {
          while (isHanging && !isLeaving) clock.await(this, NEVER);
        }
      }
    }
  }

  /** Joins the group, and reads the stream until the member has left. */
  private void readStream(Retries retries) {
    ConsumeStream opened = connection.consume(abandoned);
    try {
      if (!sendJoin(opened)) return;
      long tickAt = clock.now() + TICK_MS;
      while (true) {
        ConsumeResponse response = opened.poll(tickAt - clock.now());
        synchronized (this) {
          long now = clock.now();
          checkLease(now);
          if (stream != opened) throw Errors.unavailable("the node has not answered in time");
          if (response != null) {
            heardAt = now;
            if (response.hasData() || response.hasHeartbeat()) retries.reset();
            handle(response);
            clock.signal(this);
          } else if (opened.hasEnded()) {
            if (!hasSentLeave) throw Errors.unavailable("the node has ended the stream");
            assigned.clear();
            former.clear();
            return;
          }
          if (now >= tickAt) {
            tickAt = now + TICK_MS;
            commit();
            checkProcessingTime(now);
          }
          leaveIfReady();
        }
      }
    } finally {
      opened.cancel(null);
      synchronized (this) {
        closeStream(null);
        clock.signal(this);
      }
    }
  }

  /** Returns false if the member leaves, and has nothing to commit. */
  private synchronized boolean sendJoin(ConsumeStream opened) {
    heardAt = clock.now();
    checkProcessingTime(heardAt);
    if (isLeaving && !needsStream()) return false;
    if (isHanging) throw Errors.unavailable("the application is still busy");
    ConsumeJoin.Builder request = join.toBuilder();
    if (joined != null) request.setMemberId(joined.getMemberId());
    for (Partition it : former.values()) {
      request
          .addPositionsBuilder()
          .setTopicId(it.assignment.getTopicId())
          .setPartition(it.assignment.getPartition())
          .setGeneration(it.assignment.getGeneration())
          .setNextOffset(it.taken);
    }
    stream = opened;
    stream.send(ConsumeRequest.newBuilder().setJoin(request));
    return true;
  }

  private void handle(ConsumeResponse response) {
    switch (response.getMessageCase()) {
      case JOINED -> {
        if (joined != null && !joined.getGroupId().equals(response.getJoined().getGroupId())) {
          // The new group may read other topics, and uses the same generations again.
          String text = "the group %s was deleted and created again: start the consumer again";
          throw new QuipuException.NotFound(text.formatted(join.getGroup()), "UNKNOWN_GROUP", null);
        }
        joined = response.getJoined();
        joinedAt = heardAt;
      }
      case ASSIGNED -> response.getAssigned().getAssignmentsList().forEach(this::assign);
      case DATA -> {
        var data = response.getData();
        Partition partition = assigned.get(data.getAssignmentId());
        if (partition == null) return;
        buffer.add(new Chunk(partition, data.getRecordsList(), data.getNextOffset(), null));
      }
      case GAP -> {
        Partition partition = assigned.get(response.getGap().getAssignmentId());
        if (partition == null) return;
        Assignment from = partition.assignment;
        Gap found = Gap.of(from.getTopic(), from.getPartition(), response.getGap());
        buffer.add(new Chunk(partition, List.of(), found.toOffset(), found));
      }
      case REVOKE -> {
        for (Partition partition : dropRecords(response.getRevoke().getAssignmentIdsList())) {
          partition.isRevoked = true;
          if (!partition.isInHand) release(partition);
        }
      }
      case LOST -> {
        boolean isDeleted = response.getLost().getReason() == LostReason.LOST_REASON_TOPIC_DELETED;
        for (Partition partition : dropRecords(response.getLost().getAssignmentIdsList())) {
          assigned.remove(partition.assignment.getAssignmentId());
          if (isDeleted && partition.assignment.getPartition() == 0) {
            warn("no longer reads " + partition.assignment.getTopic() + ", which was deleted");
          }
        }
      }
      default -> {
        // A heartbeat only renews the lease.
      }
    }
  }

  private void assign(Assignment assignment) {
    Partition partition = former.remove(nameOf(assignment));
    if (assignment.getResumed() && partition != null) {
      // DURABILITY: a resumed partition begins after the taken records, which may be unprocessed.
      // The last commits of the broken stream may be lost, so they are sent again.
      partition.committed = 0;
    } else {
      partition = new Partition();
      partition.taken = assignment.getNextOffset();
      partition.processed = partition.taken;
      partition.committed = partition.taken;
    }
    partition.assignment = assignment;
    assigned.put(assignment.getAssignmentId(), partition);
  }

  /** Removes the records that the application has not taken, and returns their partitions. */
  private List<Partition> dropRecords(List<Long> ids) {
    var partitions = ids.stream().filter(assigned::containsKey).map(assigned::get).toList();
    buffer.removeIf(chunk -> partitions.contains(chunk.partition));
    return partitions;
  }

  private void release(Partition partition) {
    long id = partition.assignment.getAssignmentId();
    if (assigned.get(id) != partition) return;
    commit();
    assigned.remove(id);
    var released = ConsumeRevokeAck.newBuilder().addAssignmentIds(id);
    send(ConsumeRequest.newBuilder().setRevokeAck(released));
  }

  private void commit() {
    ConsumeCommit.Builder commit = ConsumeCommit.newBuilder();
    for (Partition it : assigned.values()) {
      if (it.processed <= it.committed) continue;
      it.committed = it.processed;
      long id = it.assignment.getAssignmentId();
      commit.addOffsetsBuilder().setAssignmentId(id).setNextOffset(it.processed);
    }
    if (commit.getOffsetsCount() > 0) send(ConsumeRequest.newBuilder().setCommit(commit));
  }

  /** DURABILITY: a stop just after a broken stream waits for the rejoin, to commit on it. */
  private void leaveIfReady() {
    if (!isLeaving || stream == null) return;
    if (hasFormerProgress() && clock.now() - joinedAt < RESUME_WAIT_MS) return;
    commit();
    send(ConsumeRequest.newBuilder().setLeave(ConsumeLeave.getDefaultInstance()));
    hasSentLeave = true;
  }

  private boolean needsStream() {
    return stream != null || hasFormerProgress();
  }

  private boolean hasFormerProgress() {
    return former.values().stream().anyMatch(partition -> partition.hasProgress);
  }

  private void send(ConsumeRequest.Builder request) {
    if (stream != null && !hasSentLeave) stream.send(request);
  }

  /**
   * Drops a stream that is silent, or whose records are outdated after a freeze of the process.
   * Other members may have the partitions by now.
   */
  private void checkLease(long now) {
    if (stream == null || joined == null) return;
    if (now - heardAt > joined.getHeartbeatIntervalMs() * 5L / 2) closeStream(Link.SILENT);
  }

  /** The node has such a timer, too, but that begins anew with each stream. */
  private void checkProcessingTime(long now) {
    if (now - busySince > join.getProcessingTimeoutMs() + HANG_GRACE_MS) hang();
  }

  private void hang() {
    if (isHanging) return;
    warn("repeats a record or batch that took longer than its processingTimeout");
    closeStream(null);
    former.clear();
    isHanging = busySince != NEVER;
  }

  private void closeStream(Throwable cause) {
    for (Partition partition : assigned.values()) {
      if (!partition.isRevoked) former.put(nameOf(partition.assignment), partition);
    }
    assigned.clear();
    buffer.clear();
    if (stream != null) stream.cancel(cause);
    stream = null;
    joinedAt = NEVER;
    hasSentLeave = false;
  }

  private void warn(String text) {
    Session.LOG.warn("the group {} {}", join.getGroup(), text);
  }

  private static String nameOf(Assignment assignment) {
    return assignment.getTopicId() + "/" + assignment.getPartition();
  }
}
