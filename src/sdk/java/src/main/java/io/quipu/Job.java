package io.quipu;

/**
 * A record that a queue has leased to a worker.
 *
 * @param attempt the delivery attempt, starting at 1
 * @param receipt acknowledges the job in a {@code Write} call
 */
public record Job<T>(ConsumerRecord<T> record, int attempt, String receipt) {
  /** Returns the value of the record. */
  public T value() {
    return record.value();
  }
}
