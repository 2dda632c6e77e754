package io.quipu;

import io.grpc.Metadata;
import io.grpc.Status;
import io.quipu.QuipuException.AlreadyExists;
import io.quipu.QuipuException.ConditionFailed;
import io.quipu.QuipuException.Conflict;
import io.quipu.QuipuException.InvalidArgument;
import io.quipu.QuipuException.NotFound;
import io.quipu.QuipuException.OutcomeUnknown;
import io.quipu.QuipuException.PermissionDenied;
import io.quipu.QuipuException.StalePosition;
import io.quipu.QuipuException.Unavailable;
import java.time.Duration;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Creates exceptions from the statuses of calls, and for invalid arguments. */
final class Errors {
  private static final Pattern REASON = Pattern.compile("([A-Z][A-Z_]+): (.+)", Pattern.DOTALL);

  private Errors() {}

  static QuipuException from(Status status, Metadata trailers, String address) {
    Throwable cause = status.asRuntimeException(trailers);
    Matcher parts = REASON.matcher(String.valueOf(status.getDescription()));
    boolean isFromNode = parts.matches();
    String reason = isFromNode ? parts.group(1) : "";
    String text = isFromNode ? parts.group(2) : address + ": " + describe(status);
    return switch (reason) {
      case "CONDITION_FAILED" -> new ConditionFailed(text, reason, cause);
      case "STALE_POSITION" -> new StalePosition(text, reason, cause);
      case "OUTCOME_UNKNOWN", "PARTLY_STORED" -> new OutcomeUnknown(text, reason, cause);
      default -> switch (status.getCode()) {
        case INVALID_ARGUMENT -> new InvalidArgument(text, reason, cause);
        case NOT_FOUND, OUT_OF_RANGE -> new NotFound(text, reason, cause);
        case ALREADY_EXISTS -> new AlreadyExists(text, reason, cause);
        case UNAUTHENTICATED, PERMISSION_DENIED -> new PermissionDenied(text, reason, cause);
        case FAILED_PRECONDITION, ABORTED -> new Conflict(text, reason, cause);
        // Without a reason, these six codes report a broken connection.
        case UNAVAILABLE, RESOURCE_EXHAUSTED ->
            isFromNode ? new Unavailable(text, reason, cause) : new OutcomeUnknown(text, "", cause);
        case CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNKNOWN ->
            isFromNode
                ? new QuipuException(text, reason, cause)
                : new OutcomeUnknown(text, "", cause);
        default -> new QuipuException(text, reason, cause);
      };
    };
  }

  /** Returns true if the node has verified that no attempt of a call has stored its records. */
  static boolean isNotStored(QuipuException error) {
    Metadata trailers = Status.trailersFromThrowable(error);
    return trailers != null && trailers.keys().contains("quipu-not-stored");
  }

  static InvalidArgument invalid(String message) {
    return new InvalidArgument(message, "", null);
  }

  static Unavailable unavailable(String message) {
    return new Unavailable(message, "", null);
  }

  /** Returns a number that the application has passed, if it is within its limits. */
  static int checked(String name, int value, int min, int max) {
    if (min <= value && value <= max) return value;
    throw invalid("%s must be from %d to %d, not %d".formatted(name, min, max, value));
  }

  /** Returns the milliseconds of a duration, if it is within its limits. */
  static long checked(String name, Duration value, long minMs, long maxMs) {
    Duration min = Duration.ofMillis(minMs);
    Duration max = Duration.ofMillis(maxMs);
    if (value.compareTo(min) >= 0 && value.compareTo(max) <= 0) return value.toMillis();
    throw invalid("%s must be from %s to %s, not %s".formatted(name, min, max, value));
  }

  /** Prefers the cause, because gRPC calls every failure of a socket or of TLS "io exception". */
  private static String describe(Status status) {
    Throwable cause = status.getCause();
    return cause != null && cause.getMessage() != null
        ? cause.getMessage()
        : String.valueOf(status.getDescription());
  }
}
