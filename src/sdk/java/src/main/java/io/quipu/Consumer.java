package io.quipu;

import io.grpc.Context.CancellableContext;
import io.quipu.v1.Assignment;
import io.quipu.v1.ConsumeJoin;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;

/**
 * The settings of a member of a consumer group, and the methods that run it.
 *
 * <p>A record is committed after its handler has returned. A handler that throws ends the loop with
 * that exception, and its record is redelivered. The loop waits out outages, and ends regularly
 * after {@link Client#stop} or an interrupt.
 */
public final class Consumer<T> {
  private static final int RECORDS_MAX = 500;

  private final Session session;
  private final Codec<T> codec;
  private final ConsumeJoin.Builder join = ConsumeJoin.newBuilder();
  private java.util.function.Consumer<Gap> onGap = gap -> Session.LOG.warn("{}", gap);
  private int maxRecords = RECORDS_MAX;
  private Duration maxWait = Duration.ZERO;

  Consumer(Session session, String topic, Codec<T> codec, String group) {
    this.session = session;
    this.codec = codec;
    join.setGroup(group).addTopics(topic).setStart(Place.EARLIEST.spec);
    join.setProcessingTimeoutMs(300_000).setClientId("java-" + ProcessHandle.current().pid());
  }

  /** Adds topics or patterns that this member reads, with the same codec. */
  public Consumer<T> moreTopics(String... topics) {
    join.addAllTopics(List.of(topics));
    return this;
  }

  /** Sets the first record of each topic that is new to the group. The default is the earliest. */
  public Consumer<T> start(Place start) {
    join.setStart(start.spec);
    return this;
  }

  /** Sets the time for one record or batch, after which other members repeat it: 5 minutes. */
  public Consumer<T> processingTimeout(Duration timeout) {
    long ms = Errors.checked("processingTimeout", timeout, 1_000, 86_400_000);
    join.setProcessingTimeoutMs((int) ms);
    return this;
  }

  /** Reports records that were deleted before the group read them. The default logs a warning. */
  public Consumer<T> onGap(java.util.function.Consumer<Gap> onGap) {
    this.onGap = onGap;
    return this;
  }

  /** Sets the maximum length of a batch. The default and the limit are 500. */
  public Consumer<T> maxRecords(int maxRecords) {
    this.maxRecords = Errors.checked("maxRecords", maxRecords, 1, RECORDS_MAX);
    return this;
  }

  /** Sets how long an incomplete batch waits for more records. The default is zero. */
  public Consumer<T> maxWait(Duration maxWait) {
    this.maxWait = maxWait;
    return this;
  }

  /** Calls a handler for each record in this thread, until a stop or a failure. */
  public <E extends Exception> void run(Handler<ConsumerRecord<T>, E> handler) throws E {
    Loop.runHere(session, forRecords(handler));
  }

  /** Like {@link #run}, but commits whole batches. A batch can mix partitions. */
  public <E extends Exception> void runBatches(Handler<List<ConsumerRecord<T>>, E> handler)
      throws E {
    Loop.runHere(session, forBatches(handler));
  }

  /** Like {@link #run}, in a new thread. A failure is also logged as an error. */
  public Loop runAsync(Handler<ConsumerRecord<T>, ?> handler) {
    return new Loop(session, "consumer " + join.getGroup(), forRecords(handler));
  }

  /** Like {@link #runBatches}, in a new thread. A failure is also logged as an error. */
  public Loop runBatchesAsync(Handler<List<ConsumerRecord<T>>, ?> handler) {
    return new Loop(session, "consumer " + join.getGroup(), forBatches(handler));
  }

  private <E extends Exception> Handler<CancellableContext, E> forRecords(
      Handler<ConsumerRecord<T>, E> handler) {
    return loop(1, member -> handler.handle(decode(member, 0)));
  }

  private <E extends Exception> Handler<CancellableContext, E> forBatches(
      Handler<List<ConsumerRecord<T>>, E> handler) {
    return loop(
        maxRecords,
        member -> {
          List<ConsumerRecord<T>> batch = new ArrayList<>(member.records.size());
          for (int at = 0; at < member.records.size(); at++) batch.add(decode(member, at));
          handler.handle(batch);
        });
  }

  /** Creates the group unless it exists, and returns the loop for the present settings. */
  private <E extends Exception> Handler<CancellableContext, E> loop(
      int max, Handler<Member, E> deliver) {
    ConsumeJoin request = join.build();
    long waitMs = Errors.checked("maxWait", maxWait, 0, request.getProcessingTimeoutMs() / 2);
    var gapHandler = onGap;
    try {
      Admin.ensureGroup(session.connection, request, session.stopped);
    } catch (QuipuException e) {
      if (session.isStopped || Thread.currentThread().isInterrupted()) return _ -> {};
      throw e;
    }
    return stopped -> {
      try (Member member = new Member(session.connection, request, stopped)) {
        while (member.next(max, waitMs)) {
          if (member.gap != null) gapHandler.accept(member.gap);
          else deliver.handle(member);
        }
      }
    };
  }

  private ConsumerRecord<T> decode(Member member, int index) {
    Assignment from = member.sources.get(index);
    return Records.decode(from.getTopic(), from.getPartition(), member.records.get(index), codec);
  }
}
