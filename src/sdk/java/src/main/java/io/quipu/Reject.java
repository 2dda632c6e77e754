package io.quipu;

/** Throw this in a worker if retrying cannot help. The job becomes a dead letter immediately. */
public final class Reject extends RuntimeException {
  public Reject(String message) {
    super(message);
  }

  public Reject(String message, Throwable cause) {
    super(message, cause);
  }
}
