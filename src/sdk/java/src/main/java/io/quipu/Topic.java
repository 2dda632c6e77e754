package io.quipu;

import io.quipu.v1.LogRecord;
import io.quipu.v1.LogServiceGrpc;
import io.quipu.v1.ProduceRequest;
import io.quipu.v1.ProducerSequence;
import io.quipu.v1.RecordPosition;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiConsumer;
import java.util.stream.IntStream;

/** The calls that send and read the records of one topic. Threads can share it. */
public final class Topic<T> {
  private static final int PRODUCER_EPOCH_MAX = Short.MAX_VALUE;

  private final Session session;
  private final Connection connection;
  private final String name;
  private final Codec<T> codec;

  Topic(Session session, String name, Codec<T> codec) {
    this.session = session;
    this.connection = session.connection;
    this.name = name;
    this.codec = codec;
  }

  public String name() {
    return name;
  }

  public RecordMetadata send(String key, T value) {
    return send(ProducerRecord.of(key, value));
  }

  /** Stores a record once, and waits for it. Concurrent calls share their batches. */
  public RecordMetadata send(ProducerRecord<T> record) {
    if (record.messageId() != null) return store(requestOf(List.of(record))).getFirst();
    CompletableFuture<RecordMetadata> stored = share(record, (_, _) -> {});
    try {
      return Clock.within(stored, Clock.FOREVER);
    } catch (QuipuException.Interrupted e) {
      String text = "the wait was interrupted, and the record is still being sent";
      throw new QuipuException.OutcomeUnknown(text, "", e);
    }
  }

  public CompletableFuture<RecordMetadata> sendAsync(String key, T value) {
    return sendAsync(ProducerRecord.of(key, value));
  }

  /**
   * Like {@link #send}, but reports through a future, and also logs a failure. It blocks only to
   * look up the topic for the client's first record, and while 32 MiB are pending. Records with
   * message ids have concurrent calls, so they do not keep their order.
   */
  public CompletableFuture<RecordMetadata> sendAsync(ProducerRecord<T> record) {
    try {
      if (record.messageId() == null) return share(record, (_, e) -> session.logFailure(name, e));
      ProduceRequest.Builder request = requestOf(List.of(record));
      session.enter();
      return CompletableFuture.supplyAsync(() -> storeAndLeave(request), connection.clock::start);
    } catch (QuipuException e) {
      session.logFailure(name, e);
      return CompletableFuture.failedFuture(e);
    }
  }

  /**
   * Stores records with the same key atomically, if a condition holds. A partition or a message id
   * of any record applies to all of them.
   *
   * @throws QuipuException.ConditionFailed if it does not hold, or if the node cannot verify it
   * @throws QuipuException.StalePosition if the history of the topic has changed
   */
  public List<RecordMetadata> append(List<ProducerRecord<T>> records, Condition condition) {
    if (records.isEmpty()) throw Errors.invalid("append needs at least one record");
    ProduceRequest.Builder request = requestOf(records).mergeFrom(condition.fields);
    if (!request.getMessageId().isEmpty()) return store(request);
    // A new epoch makes the call repeatable.
    ProducerSequence id = session.idleProducerIds.poll();
    if (id == null) {
      id = ProducerSequence.newBuilder().setProducerId(session.newProducerId()).build();
    }
    try {
      return store(request.setProducer(id));
    } finally {
      int epoch = id.getProducerEpoch() + 1;
      if (epoch <= PRODUCER_EPOCH_MAX) {
        session.idleProducerIds.push(id.toBuilder().setProducerEpoch(epoch).build());
      }
    }
  }

  /** Returns a producer, which sends many records without waiting for each. */
  public Producer<T> producer() {
    return producer(new Producer.Options());
  }

  public Producer<T> producer(Producer.Options options) {
    return session.openProducer(name, codec, options);
  }

  /** Returns the last record of a key, among all that were acknowledged before the call. */
  public Latest<T> latest(String key) {
    return reader().key(key).latest();
  }

  /** Begins to describe a reader without a group. */
  public Reader.Builder<T> reader() {
    return new Reader.Builder<>(session, name, codec);
  }

  /** Begins to describe a member of a group. The group is created if it does not exist. */
  public Consumer<T> consumer(String group) {
    return new Consumer<>(session, name, codec, group);
  }

  private CompletableFuture<RecordMetadata> share(
      ProducerRecord<T> record, BiConsumer<LogRecord, QuipuException> onFailure) {
    LogRecord encoded = Records.encode(record, codec);
    return session.sharedSender(name).add(encoded, record.partition(), onFailure);
  }

  private ProduceRequest.Builder requestOf(List<ProducerRecord<T>> records) {
    ProduceRequest.Builder request = ProduceRequest.newBuilder().setTopic(name);
    for (ProducerRecord<T> record : records) {
      request.getBatchBuilder().addRecords(Records.encode(record, codec));
      if (record.partition() != null) {
        if (request.hasPartition() && request.getPartition() != record.partition()) {
          throw Errors.invalid("the records of an append must not name different partitions");
        }
        request.setPartition(record.partition());
      }
      if (record.messageId() != null) {
        String earlier = request.getMessageId();
        if (!earlier.isEmpty() && !earlier.equals(record.messageId())) {
          throw Errors.invalid("the records of an append must not have different message ids");
        }
        request.setMessageId(record.messageId());
      }
    }
    return request;
  }

  private RecordMetadata storeAndLeave(ProduceRequest.Builder request) {
    try {
      return store(request).getFirst();
    } catch (QuipuException e) {
      session.logFailure(name, e);
      throw e;
    } finally {
      session.leave();
    }
  }

  /** Stores records with a call of their own. */
  private List<RecordMetadata> store(ProduceRequest.Builder builder) {
    ProduceRequest request = builder.build();
    var method = LogServiceGrpc.getProduceMethod();
    var stored = connection.call(method, request, session.sendTimeoutMs, connection.closed);
    if (stored.getPositionsCount() > 0) {
      return stored.getPositionsList().stream().map(Topic::metadataOf).toList();
    }
    return IntStream.range(0, request.getBatch().getRecordsCount())
        .mapToObj(it -> new RecordMetadata(request.getPartition(), stored.getBaseOffset() + it))
        .toList();
  }

  private static RecordMetadata metadataOf(RecordPosition position) {
    return new RecordMetadata(position.getPartition(), position.getOffset());
  }
}
