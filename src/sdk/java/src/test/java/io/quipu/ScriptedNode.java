package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.ByteString;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.quipu.v1.AssignmentCommit;
import io.quipu.v1.ConsumeJoin;
import io.quipu.v1.ConsumeRequest;
import io.quipu.v1.ConsumeResponse;
import io.quipu.v1.DescribeGroupRequest;
import io.quipu.v1.DescribeGroupResponse;
import io.quipu.v1.GetTopologyRequest;
import io.quipu.v1.GetTopologyResponse;
import io.quipu.v1.LostReason;
import io.quipu.v1.ResumePosition;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/** The node of the transcripts, behind the interface of a gRPC channel. */
final class ScriptedNode {
  private static final int HEARTBEAT_MS = 3_000;

  private final Clock clock;
  private final Map<Integer, Partition> partitions = new TreeMap<>();
  private final List<String> violations = new ArrayList<>();
  private final Set<String> expiredTokens = new HashSet<>();
  private Call stream;
  private Call lastStream;
  private long counter = 1;
  private int groupId;
  private int memberId;
  private boolean isDown;

  /** An {@code append}, or a {@code gap} if {@code gapFrom} is not negative. */
  private record Entry(List<Long> records, long end, long gapFrom) {}

  private static final class Partition {
    final List<Entry> log = new ArrayList<>();
    /** The offsets of processed records, and the last offsets of processed gaps. */
    final Set<Long> processed = new HashSet<>();
    long committed;
    boolean isGranted;
    /** The lowest generation that a position may have. */
    long resumableFrom;
    Assignment latest;
    Assignment revoked;
  }

  private static final class Assignment {
    long id;
    int partition;
    long reached;
    long recordsEnd;
    boolean isSending = true;
    boolean isAcknowledged;
    boolean isLost;
  }

  ScriptedNode(Clock clock) {
    this.clock = clock;
  }

  /** Returns false if the step is not one of the node. */
  synchronized boolean play(String kind, Fields step) {
    switch (kind) {
      case "append" -> {
        List<Long> records = Fields.offsetsOf(step.get("records"));
        int end = step.number("next", records.isEmpty() ? 0 : records.getLast().intValue() + 1);
        partitionOf(step).log.add(new Entry(records, end, -1));
      }
      case "gap" ->
          partitionOf(step).log.add(new Entry(List.of(), step.number("to"), step.number("from")));
      case "assign" -> {
        Partition partition = partitionOf(step);
        partition.isGranted = true;
        partition.committed = step.number("committed", (int) partition.committed);
        if (!step.get("resumable").asBoolean(false)) partition.resumableFrom = counter;
        if (stream != null) assign(step.number("partition"));
      }
      case "revoke", "lose" -> takeAway(partitionOf(step), kind.equals("lose"));
      case "expel" -> expel();
      case "end" -> end(statusOf(step.text("code", "UNAVAILABLE"), step.text("reason", "")));
      case "drop_requests", "freeze" -> {
        stream.isDeaf = true;
        stream.isMute |= kind.equals("freeze");
      }
      case "down", "up" -> isDown = kind.equals("down");
      case "expire_token" -> {
        expiredTokens.add(stream.token);
        end(statusOf("UNAUTHENTICATED", "INVALID_TOKEN"));
      }
      case "recreate_group" -> {
        groupId++;
        expel();
      }
      case "expect_committed" -> {
        for (var it : step.get("offsets").properties()) {
          long committed = partitionOf(Integer.parseInt(it.getKey())).committed;
          assertEquals(it.getValue().longValue(), committed, "the commit of " + it.getKey());
        }
      }
      case "expect_released" -> assertTrue(isReleased(partitionOf(step)));
      case "expect_kept" -> assertFalse(isReleased(partitionOf(step)));
      case "expect_connected" -> assertNotNull(stream);
      case "expect_absent" -> assertNull(stream);
      case "expect_left" -> assertTrue(stream == null && lastStream.hasLeft);
      default -> {
        return false;
      }
    }
    sendRecords();
    return true;
  }

  synchronized void tick() {
    if (stream == null || clock.now() < stream.heartbeatAt) return;
    stream.heartbeatAt += HEARTBEAT_MS;
    send(response -> response.getHeartbeatBuilder());
  }

  synchronized void noteProcessed(int partition, long offset) {
    partitionOf(partition).processed.add(offset);
  }

  synchronized void checkRules() {
    assertEquals(List.of(), violations);
  }

  ManagedChannel dial() {
    return new ManagedChannel() {
      private volatile boolean isShutdown;

      @Override
      @SuppressWarnings("unchecked")
      public <I, O> ClientCall<I, O> newCall(MethodDescriptor<I, O> method, CallOptions options) {
        return (ClientCall<I, O>) new Call();
      }

      @Override
      public ConnectivityState getState(boolean requestConnection) {
        return ConnectivityState.READY;
      }

      @Override
      public String authority() {
        return "node";
      }

      @Override
      public ManagedChannel shutdown() {
        isShutdown = true;
        return this;
      }

      @Override
      public ManagedChannel shutdownNow() {
        return shutdown();
      }

      @Override
      public boolean isShutdown() {
        return isShutdown;
      }

      @Override
      public boolean isTerminated() {
        return isShutdown;
      }

      @Override
      public boolean awaitTermination(long timeout, TimeUnit unit) {
        return isShutdown;
      }
    };
  }

  private Partition partitionOf(Fields step) {
    return partitionOf(step.number("partition"));
  }

  private Partition partitionOf(int index) {
    return partitions.computeIfAbsent(index, _ -> new Partition());
  }

  private boolean isReleased(Partition partition) {
    return partition.revoked.isAcknowledged || partition.committed >= partition.revoked.recordsEnd;
  }

  private void takeAway(Partition partition, boolean isLost) {
    partition.isGranted = false;
    if (stream == null) return;
    Assignment it = partition.latest;
    it.isSending = false;
    it.isLost = isLost;
    if (isLost) {
      var reason = LostReason.LOST_REASON_REASSIGNED;
      send(response -> response.getLostBuilder().addAssignmentIds(it.id).setReason(reason));
    } else {
      partition.revoked = it;
      send(response -> response.getRevokeBuilder().addAssignmentIds(it.id).setDeadlineMs(60_000));
    }
  }

  private void expel() {
    memberId++;
    for (Partition partition : partitions.values()) partition.resumableFrom = counter;
  }

  private void end(Status status) {
    if (stream != null) stream.close(status);
  }

  private void send(Consumer<ConsumeResponse.Builder> fill) {
    ConsumeResponse.Builder response = ConsumeResponse.newBuilder();
    fill.accept(response);
    if (!stream.isMute) stream.listener.onMessage(response.build());
  }

  private void join(Call call, ConsumeJoin join) {
    assertEquals("billing", join.getGroup());
    end(Status.UNAVAILABLE);
    stream = call;
    lastStream = call;
    call.positions.addAll(join.getPositionsList());
    if (!join.getMemberId().equals("member-" + memberId)) expel();
    send(
        response ->
            response
                .getJoinedBuilder()
                .setGroupId("group-" + groupId)
                .setMemberId("member-" + memberId)
                .setSessionTimeoutMs(9_000)
                .setHeartbeatIntervalMs(HEARTBEAT_MS)
                .setDisconnectTimeoutMs(3_000));
    for (var it : partitions.entrySet()) {
      if (it.getValue().isGranted) assign(it.getKey());
    }
  }

  private void assign(int index) {
    Partition partition = partitionOf(index);
    ResumePosition position =
        stream.positions.stream().filter(it -> it.getPartition() == index).findAny().orElse(null);
    stream.positions.remove(position);
    boolean isResumed = position != null && position.getGeneration() >= partition.resumableFrom;
    Assignment it = new Assignment();
    it.id = counter++;
    it.partition = index;
    it.reached = isResumed ? position.getNextOffset() : partition.committed;
    partition.latest = it;
    stream.assignments.put(it.id, it);
    send(
        response ->
            response
                .getAssignedBuilder()
                .addAssignmentsBuilder()
                .setAssignmentId(it.id)
                .setGeneration(it.id)
                .setTopic("orders")
                .setTopicId("orders")
                .setPartition(index)
                .setNextOffset(it.reached)
                .setResumed(isResumed));
    sendRecords();
  }

  private void sendRecords() {
    if (stream == null) return;
    for (Assignment assignment : stream.assignments.values()) {
      for (Entry entry : partitionOf(assignment.partition).log) {
        if (!assignment.isSending || entry.end <= assignment.reached) continue;
        send(response -> fill(response, assignment, entry));
        assignment.reached = entry.end;
      }
    }
  }

  private static void fill(ConsumeResponse.Builder response, Assignment to, Entry entry) {
    if (entry.gapFrom >= 0) {
      var gap = response.getGapBuilder().setAssignmentId(to.id);
      gap.setFromOffset(Math.max(entry.gapFrom, to.reached)).setToOffset(entry.end);
      return;
    }
    var data = response.getDataBuilder().setAssignmentId(to.id).setTopic("orders");
    data.setPartition(to.partition).setNextOffset(entry.end).setCreditUsedBytes(1);
    for (long offset : entry.records) {
      if (offset < to.reached) continue;
      data.addRecordsBuilder().setOffset(offset).setValue(ByteString.copyFromUtf8("" + offset));
      to.recordsEnd = offset + 1;
    }
  }

  private void handle(ConsumeRequest request) {
    switch (request.getMessageCase()) {
      case COMMIT -> {
        if (request.getCommit().getRequestId() != 0) violations.add("a commit has a request id");
        request.getCommit().getOffsetsList().forEach(this::commit);
      }
      case REVOKE_ACK -> {
        for (long id : request.getRevokeAck().getAssignmentIdsList()) {
          stream.assignments.get(id).isAcknowledged = true;
        }
      }
      case LEAVE -> {
        expel();
        stream.hasLeft = true;
        end(Status.OK);
      }
      default -> violations.add("unexpected request " + request);
    }
  }

  private void commit(AssignmentCommit commit) {
    Assignment assignment = stream.assignments.get(commit.getAssignmentId());
    if (assignment == null || assignment.isLost || assignment.isAcknowledged) return;
    Partition partition = partitionOf(assignment.partition);
    for (Entry entry : partition.log) {
      for (long offset : entry.gapFrom >= 0 ? List.of(entry.end - 1) : entry.records) {
        boolean isPassed = partition.committed <= offset && offset < commit.getNextOffset();
        if (isPassed && !partition.processed.contains(offset)) {
          violations.add("a commit skips " + assignment.partition + ":" + offset);
        }
      }
    }
    partition.committed = Math.max(partition.committed, commit.getNextOffset());
  }

  private static Status statusOf(String code, String reason) {
    String text = reason.isEmpty() ? "broken" : reason + ": as the transcript says";
    return Status.Code.valueOf(code).toStatus().withDescription(text);
  }

  /** A call of any method. The node answers in the thread that sends the request. */
  private final class Call extends ClientCall<Object, Object> {
    final Map<Long, Assignment> assignments = new HashMap<>();
    final List<ResumePosition> positions = new ArrayList<>();
    final Context context = Context.current();
    long heartbeatAt = clock.now() + HEARTBEAT_MS;
    Listener<Object> listener;
    String token;
    boolean isDeaf;
    boolean isMute;
    boolean hasLeft;
    boolean isClosed;

    @Override
    public void start(Listener<Object> listener, Metadata headers) {
      this.listener = listener;
      token = headers.get(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER));
      context.addListener(_ -> close(Contexts.statusFromCancelled(context)), Runnable::run);
    }

    @Override
    public void sendMessage(Object message) {
      synchronized (ScriptedNode.this) {
        boolean isFrozen = stream != null && stream.isMute;
        if (isClosed || isDeaf) return;
        if (this == stream) handle((ConsumeRequest) message);
        else if (isDown || (isFrozen && !(message instanceof ConsumeRequest))) fail("", "");
        else if (expiredTokens.contains(token)) fail("UNAUTHENTICATED", "INVALID_TOKEN");
        else answer(message);
      }
    }

    private void answer(Object message) {
      switch (message) {
        case ConsumeRequest request -> join(this, request.getJoin());
        case GetTopologyRequest _ -> listener.onMessage(GetTopologyResponse.getDefaultInstance());
        case DescribeGroupRequest _ ->
            listener.onMessage(DescribeGroupResponse.getDefaultInstance());
        default -> violations.add("unexpected call " + message);
      }
      if (this != stream) close(Status.OK);
    }

    private void fail(String code, String reason) {
      close(statusOf(code.isEmpty() ? "UNAVAILABLE" : code, reason));
    }

    void close(Status status) {
      synchronized (ScriptedNode.this) {
        if (stream == this) stream = null;
        if (!isClosed) listener.onClose(status, new Metadata());
        isClosed = true;
      }
    }

    @Override
    public void cancel(String message, Throwable cause) {
      close(Status.CANCELLED);
    }

    @Override
    public void request(int messages) {}

    @Override
    public void halfClose() {}
  }
}
