package io.quipu;

import java.time.Duration;

/** Throw this in a worker to have the job redelivered later, without counting a failure. */
public final class Retry extends RuntimeException {
  final long afterMs;

  public Retry(Duration after) {
    super("the handler asks for a retry in " + after);
    this.afterMs = Errors.checked("the delay of a retry", after, 0, Worker.LEASE_MS_MAX);
  }
}
