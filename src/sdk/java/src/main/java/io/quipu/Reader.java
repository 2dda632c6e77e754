package io.quipu;

import com.google.protobuf.ByteString;
import io.grpc.Context.CancellableContext;
import io.quipu.v1.Assignment;
import io.quipu.v1.ConsumeAssign;
import io.quipu.v1.ConsumeData;
import io.quipu.v1.ConsumeRequest;
import io.quipu.v1.ConsumeResponse;
import io.quipu.v1.FetchLatestRequest;
import io.quipu.v1.LogServiceGrpc;
import io.quipu.v1.Position;
import io.quipu.v1.StoredRecord;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/**
 * Reads a topic without a group. After a broken stream, it continues at its position. After {@code
 * break}, another loop continues with the next record. Other threads may only call {@link #close}.
 */
public final class Reader<T> implements Iterable<ConsumerRecord<T>>, AutoCloseable {
  private final Session session;
  private final Clock clock;
  private final Codec<T> codec;
  private final ConsumeAssign request;
  private final CancellableContext stopped;
  private final Retries retries;
  /** The position before {@link #data}. */
  private final Position.Builder position;
  /** The end or the high watermark of each partition. Empty before the first response. */
  private final Map<Integer, Long> ends = new HashMap<>();
  private ConsumeStream stream;
  /** A message with records, of which those before {@link #next} are returned. May be null. */
  private ConsumeData data;
  private int next;
  private boolean wasCaughtUp;
  private boolean isComplete;
  private volatile boolean isClosed;

  /**
   * Records of one partition.
   *
   * @param records empty if the batch only says that the reader has caught up
   * @param position the position after these records
   * @param isCaughtUp true if the reader knows of no further record in any partition
   */
  public record Batch<T>(List<ConsumerRecord<T>> records, String position, boolean isCaughtUp) {}

  /** Selects the records of a reader. */
  public static final class Builder<T> {
    private final Session session;
    private final Codec<T> codec;
    private final ConsumeAssign.Builder request = ConsumeAssign.newBuilder();

    Builder(Session session, String topic, Codec<T> codec) {
      this.session = session;
      this.codec = codec;
      request.setTopic(topic);
    }

    /** Sets the first record of each partition. */
    public Builder<T> start(Place start) {
      request.setStart(start.spec);
      return this;
    }

    /** Continues after the position of an earlier reader, in place of {@link #start}. */
    public Builder<T> position(String position) {
      request.setPosition(Positions.parse(position));
      return this;
    }

    /** Sets the exclusive end of a replay. */
    public Builder<T> end(Place end) {
      request.setEnd(end.spec);
      return this;
    }

    /** Selects the records with this key. */
    public Builder<T> key(String key) {
      return key(Records.bytesOf(key));
    }

    public Builder<T> key(byte[] key) {
      request.setKey(ByteString.copyFrom(key));
      return this;
    }

    /**
     * Lets {@link #replay} and {@link #latest} read only the partitions in which the key's hash
     * places it. That is faster, but misses records whose producers have chosen the partition.
     */
    public Builder<T> inKeyPartition() {
      request.setInKeyPartition(true);
      return this;
    }

    /** Selects partitions. The default is all. */
    public Builder<T> partitions(int... partitions) {
      request.clearPartitions();
      for (int it : partitions) {
        request.addPartitionsBuilder().setPartition(Errors.checked("partition", it, 0, 1 << 30));
      }
      return this;
    }

    /**
     * Reads stored records, by default from the earliest to the last one stored before this call.
     * A loop is complete if it ends without an error, so a stop ends it with {@code Closed}.
     */
    public Reader<T> replay() {
      ConsumeAssign.Builder bounded = request.clone();
      if (!bounded.hasEnd()) bounded.setEnd(Place.LATEST.spec);
      return open(bounded, Place.EARLIEST);
    }

    /**
     * Reads records as they are stored, until a stop, and waits out outages. By default, the reader
     * receives every record that is sent after this call has returned.
     */
    public Reader<T> follow() {
      if (request.hasEnd()) throw Errors.invalid("follow has no end: use replay");
      return open(request.clone(), Place.LATEST);
    }

    /** Like {@link Topic#latest}. Accepts only a {@link #key} and {@link #inKeyPartition}. */
    public Latest<T> latest() {
      boolean hasRange = request.hasStart() || request.hasPosition() || request.hasEnd();
      if (!request.hasKey() || hasRange || request.getPartitionsCount() > 0) {
        throw Errors.invalid("latest needs a key, and has no start, position, end or partitions");
      }
      String topic = request.getTopic();
      var wanted = FetchLatestRequest.newBuilder().setTopic(topic).setKey(request.getKey());
      wanted.setInKeyPartition(request.getInKeyPartition());
      var found = session.connection.call(LogServiceGrpc.getFetchLatestMethod(), wanted.build());
      String position = Positions.format(found.getPosition());
      if (!found.hasRecord()) return new Latest<>(Optional.empty(), position);
      var record = Records.decode(topic, found.getPartition(), found.getRecord(), codec);
      return new Latest<>(Optional.of(record), position);
    }

    private Reader<T> open(ConsumeAssign.Builder assign, Place defaultStart) {
      if (assign.hasStart() && assign.hasPosition()) {
        throw Errors.invalid("give a reader either start or position");
      }
      if (!assign.hasStart() && !assign.hasPosition()) assign.setStart(defaultStart.spec);
      session.connection.checkOpen();
      Reader<T> reader = new Reader<>(session, codec, assign.build());
      // The first response fixes the offsets at which the reader begins.
      reader.receive();
      return reader;
    }
  }

  private Reader(Session session, Codec<T> codec, ConsumeAssign request) {
    this.session = session;
    this.clock = session.connection.clock;
    this.codec = codec;
    this.request = request;
    this.stopped = session.stopped.withCancellation();
    this.retries = session.connection.retries("reading " + request.getTopic());
    this.position = request.getPosition().toBuilder();
  }

  /** Returns the position after the returned records. In a loop, it includes the current one. */
  public String position() {
    if (data != null && next > 0) {
      position.putOffsets(data.getPartition(), data.getRecords(next - 1).getOffset() + 1);
    }
    return Positions.format(position.build());
  }

  @Override
  public Iterator<ConsumerRecord<T>> iterator() {
    return iterate(this::awaitRecord, this::takeRecord);
  }

  public Stream<ConsumerRecord<T>> stream() {
    return StreamSupport.stream(spliterator(), false).onClose(this::close);
  }

  /** Returns the records as they arrive, with the moments at which a projection should commit. */
  public Iterable<Batch<T>> batches() {
    return () -> iterate(this::awaitBatch, this::takeBatch);
  }

  /** Ends the stream, and the loop of another thread. */
  @Override
  public void close() {
    isClosed = true;
    stopped.cancel(null);
  }

  private boolean awaitRecord() {
    while (!hasStopped()) {
      if (data != null) return true;
      if (!receive()) break;
    }
    return false;
  }

  private ConsumerRecord<T> takeRecord() {
    ConsumerRecord<T> record = decode(data.getRecords(next));
    wasCaughtUp = false;
    if (++next == data.getRecordsCount()) passData();
    return record;
  }

  private boolean awaitBatch() {
    while (!hasStopped()) {
      if (data != null || (!wasCaughtUp && unfinished().isEmpty())) return true;
      if (!receive()) break;
    }
    return false;
  }

  private Batch<T> takeBatch() {
    List<ConsumerRecord<T>> records = new ArrayList<>();
    if (data != null) {
      data.getRecordsList().stream().skip(next).map(this::decode).forEach(records::add);
      passData();
    }
    wasCaughtUp = unfinished().isEmpty();
    return new Batch<>(records, position(), wasCaughtUp);
  }

  private ConsumerRecord<T> decode(StoredRecord record) {
    return Records.decode(request.getTopic(), data.getPartition(), record, codec);
  }

  private void passData() {
    position.putOffsets(data.getPartition(), data.getNextOffset());
    data = null;
    next = 0;
  }

  private boolean hasStopped() {
    if (!isClosed && !session.isStopped) return false;
    boolean isAtEnd = isComplete || (!ends.isEmpty() && data == null && unfinished().isEmpty());
    if (!request.hasEnd() || isAtEnd) return true;
    throw new QuipuException.Closed("the reader or its client has stopped before the replay's end");
  }

  /** Handles the next response. Returns false if none follows. */
  private boolean receive() {
    long activeAt = clock.now();
    while (!isComplete && !hasStopped()) {
      try {
        if (stream == null) open();
        ConsumeResponse response = isComplete ? null : stream.poll(Clock.FOREVER);
        if (response != null) {
          note(response);
          retries.reset();
          return true;
        }
        if (isComplete || !stream.hasEnded()) continue;
        if (!request.hasEnd()) throw Errors.unavailable("the node has ended the stream");
        isComplete = true;
      } catch (QuipuException e) {
        if (stream != null) stream.cancel(null);
        stream = null;
        if (hasStopped()) break;
        if (!retries.allows(e)) throw e;
        boolean isLate = clock.now() - activeAt > session.connection.settings.timeoutMs();
        if (isLate && (request.hasEnd() || ends.isEmpty())) throw retries.timedOut(e);
        retries.pause(e, stopped, Clock.FOREVER);
      }
    }
    return false;
  }

  private void open() {
    ConsumeAssign.Builder assign = request.toBuilder();
    if (!ends.isEmpty()) {
      // For a reader that began at a position, any gap in its history is an error.
      assign.clearStart().setPosition(position).setAllowGaps(!request.hasPosition());
      // A follower lists no partitions, so that it also reads those that were added meanwhile.
      if (request.hasEnd()) {
        assign.clearPartitions();
        for (int it : unfinished()) {
          assign.addPartitionsBuilder().setPartition(it).setEnd(Place.offset(ends.get(it)).spec);
        }
        isComplete = assign.getPartitionsCount() == 0;
        if (isComplete) return;
      }
    }
    stream = session.connection.consume(stopped);
    stream.send(ConsumeRequest.newBuilder().setAssign(assign));
  }

  private List<Integer> unfinished() {
    return ends.keySet().stream()
        .filter(partition -> position.getOffsetsOrThrow(partition) < ends.get(partition))
        .toList();
  }

  private void note(ConsumeResponse response) {
    response.getAssigned().getAssignmentsList().forEach(this::assign);
    String warning = response.getAssigned().getWarning();
    if (!warning.isEmpty()) Session.LOG.warn("{}", warning);
    if (response.hasGap()) {
      int partition = (int) response.getGap().getAssignmentId();
      pass(Gap.of(request.getTopic(), partition, response.getGap()));
    }
    if (!response.hasData()) return;
    data = response.getData();
    if (!request.hasEnd()) ends.put(data.getPartition(), data.getHighWatermark());
    if (data.getRecordsCount() == 0) passData();
  }

  private void assign(Assignment it) {
    position.setTopicId(it.getTopicId()).setReadingSinceMs(it.getReadingSinceMs());
    if (request.hasKey()) position.setKey(request.getKey());
    position.putOffsets(it.getPartition(), it.getNextOffset());
    ends.put(it.getPartition(), it.hasEndOffset() ? it.getEndOffset() : it.getHighWatermark());
  }

  private void pass(Gap gap) {
    if (!gap.isSkip()) {
      throw new QuipuException.NotFound(gap.toString(), "OFFSET_OUT_OF_RANGE", null);
    }
    Session.LOG.warn("{}", gap);
    if (gap.followsLostRecords()) position.setIncludesLostRecords(true);
    position.putOffsets(gap.partition(), gap.toOffset());
  }

  private static <E> Iterator<E> iterate(BooleanSupplier await, Supplier<E> take) {
    return new Iterator<>() {
      private boolean isReady;

      @Override
      public boolean hasNext() {
        isReady = isReady || await.getAsBoolean();
        return isReady;
      }

      @Override
      public E next() {
        if (!hasNext()) throw new NoSuchElementException();
        isReady = false;
        return take.get();
      }
    };
  }
}
