package io.quipu;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.stream.Stream;

/**
 * A record to send. Begin with {@code of}. Each {@code with} method returns a changed copy. All
 * components except the headers may be null.
 *
 * @param key selects the partition, so that records with the same key keep their order
 * @param value null is a tombstone, which deletes the key in a compacted topic
 * @param eventTime the time of the event by the producer's clock
 * @param delay postpones the delivery by queues. Other readers receive the record immediately
 * @param partition overrides the partition of the key
 * @param messageId for five minutes, a partition stores each id once, whichever client sends it
 */
public record ProducerRecord<T>(
    byte[] key,
    T value,
    List<Header> headers,
    Instant eventTime,
    Duration delay,
    Integer partition,
    String messageId) {
  public ProducerRecord {
    headers = List.copyOf(headers);
    if (delay != null) Errors.checked("delay", delay, 0, Clock.FOREVER);
    if (partition != null) Errors.checked("partition", partition, 0, Integer.MAX_VALUE);
    if ("".equals(messageId)) throw Errors.invalid("a message id must not be empty");
  }

  /** Returns a record without a key. */
  public static <T> ProducerRecord<T> of(T value) {
    return of((byte[]) null, value);
  }

  public static <T> ProducerRecord<T> of(String key, T value) {
    return of(Records.bytesOf(key), value);
  }

  public static <T> ProducerRecord<T> of(byte[] key, T value) {
    return new ProducerRecord<>(key, value, List.of(), null, null, null, null);
  }

  /** Returns the key, value, headers and event time of a record that was read. */
  public static <T> ProducerRecord<T> from(ConsumerRecord<T> it) {
    return new ProducerRecord<>(
        it.key(), it.value(), it.headers(), it.eventTime(), null, null, null);
  }

  /** Adds a header with UTF-8 text. */
  public ProducerRecord<T> withHeader(String name, String text) {
    return withHeader(new Header(name, Records.bytesOf(text)));
  }

  /** Adds a header after the existing ones. */
  public ProducerRecord<T> withHeader(Header header) {
    List<Header> all = Stream.concat(headers.stream(), Stream.of(header)).toList();
    return new ProducerRecord<>(key, value, all, eventTime, delay, partition, messageId);
  }

  public ProducerRecord<T> withEventTime(Instant eventTime) {
    return new ProducerRecord<>(key, value, headers, eventTime, delay, partition, messageId);
  }

  public ProducerRecord<T> withDelay(Duration delay) {
    return new ProducerRecord<>(key, value, headers, eventTime, delay, partition, messageId);
  }

  public ProducerRecord<T> withPartition(int partition) {
    return new ProducerRecord<>(key, value, headers, eventTime, delay, partition, messageId);
  }

  public ProducerRecord<T> withMessageId(String messageId) {
    return new ProducerRecord<>(key, value, headers, eventTime, delay, partition, messageId);
  }
}
