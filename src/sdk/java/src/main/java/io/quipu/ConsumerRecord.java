package io.quipu;

import java.time.Instant;
import java.util.List;

/**
 * A record that was read.
 *
 * @param key null if the record has none
 * @param value null for a tombstone
 * @param time the time at which the cluster stored the record
 * @param eventTime the time of the event by the producer's clock, or null
 */
public record ConsumerRecord<T>(
    String topic,
    int partition,
    long offset,
    byte[] key,
    T value,
    List<Header> headers,
    Instant time,
    Instant eventTime) {
  /** Returns the key as UTF-8 text, or null. */
  public String keyText() {
    return Records.textOf(key);
  }

  /** Returns the UTF-8 text of the last header with a name, or null. */
  public String header(String name) {
    for (Header header : headers.reversed()) {
      if (header.name().equals(name)) return header.text();
    }
    return null;
  }
}
