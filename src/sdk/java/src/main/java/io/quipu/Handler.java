package io.quipu;

/** Processes a record, a batch or a job. It has succeeded if it returns. */
@FunctionalInterface
public interface Handler<T, E extends Exception> {
  void handle(T item) throws E;
}
