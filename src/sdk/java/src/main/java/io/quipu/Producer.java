package io.quipu;

import io.quipu.QuipuException.DeliveryFailed;
import io.quipu.v1.LogRecord;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiConsumer;

/**
 * Sends records to one topic in batches. Each is stored once, in the order of its key. Threads can
 * share a producer.
 */
public final class Producer<T> implements AutoCloseable {
  /** The size of the failed records that a producer keeps for its next report. */
  private static final long FAILED_BYTES_MAX = 32 << 20;

  private final Session session;
  private final Sender sender;
  private final Codec<T> codec;
  private final BiConsumer<LogRecord, QuipuException> onFailure = this::noteFailure;
  /** The failures since the last flush. Flushes that overlap all report them. */
  private final List<FailedRecord> failed = new ArrayList<>();
  private long failedCount;
  private long failedBytes;
  private QuipuException cause;
  private int flushes;

  /**
   * A record that a producer has given up. It may be stored only after an {@code OutcomeUnknown}.
   *
   * @param record the encoded record, which a topic with {@link Codec#BYTES} can send again
   */
  public record FailedRecord(ProducerRecord<byte[]> record, QuipuException error) {}

  /** The settings of a producer. */
  public static final class Options {
    int bufferBytes = Sender.BUFFER_BYTES;
    long deliveryTimeoutMs = 120_000;

    /** Sets the size of the pending records from which {@code send} blocks: 32 MiB by default. */
    public Options bufferBytes(int bytes) {
      bufferBytes = Errors.checked("bufferBytes", bytes, 0, Integer.MAX_VALUE);
      return this;
    }

    /** Sets the time without progress after which a record fails: 2 minutes, and 4 at most. */
    public Options deliveryTimeout(Duration timeout) {
      deliveryTimeoutMs =
          Errors.checked("deliveryTimeout", timeout, 1, Session.SEND_TIMEOUT_MS_MAX);
      return this;
    }
  }

  Producer(Session session, Sender sender, Codec<T> codec) {
    this.session = session;
    this.sender = sender;
    this.codec = codec;
  }

  public CompletableFuture<RecordMetadata> send(String key, T value) {
    return send(ProducerRecord.of(key, value));
  }

  /**
   * Adds a record to the buffer, and blocks only while that is full. The record is safe only after
   * {@link #flush}, {@link #close} or its future has succeeded. The callbacks of the futures run
   * concurrently on virtual threads, and may block.
   */
  public CompletableFuture<RecordMetadata> send(ProducerRecord<T> record) {
    if (record.messageId() != null) {
      throw Errors.invalid("a record with a message id needs a call of its own: use Topic.send");
    }
    return sender.add(Records.encode(record, codec), record.partition(), onFailure);
  }

  /**
   * Waits until all earlier records are stored or have failed.
   *
   * @throws QuipuException.DeliveryFailed if records have failed since the last flush
   */
  public void flush() {
    flush(Duration.ofMillis(Clock.FOREVER));
  }

  /** Like {@link #flush()}, but also fails if records are still pending after a timeout. */
  public void flush(Duration timeout) {
    long ms = Errors.checked("timeout", timeout, 0, Clock.FOREVER);
    synchronized (failed) {
      flushes++;
    }
    long pending = sender.flush(ms);
    synchronized (failed) {
      try {
        if (failedCount + pending > 0) {
          throw new DeliveryFailed(sender.topic, failed, failedCount, pending, cause);
        }
      } finally {
        if (--flushes == 0) forgetFailures();
      }
    }
  }

  /** Like {@link #flush()}, but accepts no more records. */
  @Override
  public void close() {
    close(Duration.ofMillis(Clock.FOREVER));
  }

  /** Like {@link #close()}, but gives up the pending records after a timeout. */
  public void close(Duration timeout) {
    sender.close(Errors.checked("timeout", timeout, 0, Clock.FOREVER));
    session.producers.remove(this);
    flush();
  }

  private void noteFailure(LogRecord record, QuipuException error) {
    synchronized (failed) {
      failedCount++;
      // Any other error than an unknown outcome says that none of the records is stored.
      if (cause == null || error instanceof QuipuException.OutcomeUnknown) cause = error;
      if (failedBytes < FAILED_BYTES_MAX) {
        failed.add(new FailedRecord(Records.decode(record), error));
      }
      failedBytes += record.getSerializedSize() + 64;
    }
    session.logFailure(sender.topic, error);
  }

  private void forgetFailures() {
    failed.clear();
    failedCount = 0;
    failedBytes = 0;
    cause = null;
  }
}
