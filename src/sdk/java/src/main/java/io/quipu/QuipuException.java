package io.quipu;

import java.util.List;

/** A failure of the library or the cluster. Each nested class calls for different handling. */
public class QuipuException extends RuntimeException {
  private final String reason;

  public QuipuException(String message, String reason, Throwable cause) {
    super(message, cause);
    this.reason = reason;
  }

  /** Returns the node's reason, such as {@code UNKNOWN_TOPIC}. Empty if no node gave one. */
  public String reason() {
    return reason;
  }

  /** Returns true if the same call can succeed later. */
  boolean isTemporary() {
    return this instanceof Unavailable || this instanceof OutcomeUnknown;
  }

  /** An argument is invalid. The call had no effect. */
  public static final class InvalidArgument extends QuipuException {
    public InvalidArgument(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The topic, partition, group or offset does not exist. */
  public static final class NotFound extends QuipuException {
    public NotFound(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** A topic or group with this name exists. */
  public static final class AlreadyExists extends QuipuException {
    public AlreadyExists(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The token is missing or invalid, or its user lacks a permission. */
  public static final class PermissionDenied extends QuipuException {
    public PermissionDenied(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The state of the cluster does not allow the call. The call had no effect. */
  public static class Conflict extends QuipuException {
    public Conflict(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The condition of an append does not hold. Read the key again before you retry. */
  public static final class ConditionFailed extends Conflict {
    public ConditionFailed(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The topic cannot continue a position. Discard the state built from it, and replay. */
  public static final class StalePosition extends Conflict {
    public StalePosition(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The cluster could not serve the call in time. The call had no effect. */
  public static final class Unavailable extends QuipuException {
    public Unavailable(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The cluster did not confirm a change in time. It may or may not have been applied. */
  public static final class OutcomeUnknown extends QuipuException {
    public OutcomeUnknown(String message, String reason, Throwable cause) {
      super(message, reason, cause);
    }
  }

  /** The client, producer or reader is stopped or closed. */
  public static final class Closed extends QuipuException {
    public Closed(String message) {
      super(message, "", null);
    }
  }

  /** The thread was interrupted, and its flag is still set. The call had no effect. */
  public static final class Interrupted extends QuipuException {
    public Interrupted() {
      super("the thread was interrupted", "", null);
    }
  }

  /** A producer's {@code flush} or {@code close} could not deliver some records. */
  public static final class DeliveryFailed extends QuipuException {
    private final transient List<Producer.FailedRecord> failed;
    private final long failedCount;
    private final long pendingCount;

    DeliveryFailed(
        String topic,
        List<Producer.FailedRecord> failed,
        long failedCount,
        long pendingCount,
        QuipuException cause) {
      String summary = "%d of the records for %s failed, and %d are pending: %s";
      String why = cause == null ? "the wait has ended" : cause.getMessage();
      super(summary.formatted(failedCount, topic, pendingCount, why), "", cause);
      this.failed = List.copyOf(failed);
      this.failedCount = failedCount;
      this.pendingCount = pendingCount;
    }

    /** Returns the first 32 MiB of the failed records. */
    public List<Producer.FailedRecord> failed() {
      return failed;
    }

    public long failedCount() {
      return failedCount;
    }

    /** Returns the number of records that are still being sent after the timeout of a flush. */
    public long pendingCount() {
      return pendingCount;
    }
  }
}
