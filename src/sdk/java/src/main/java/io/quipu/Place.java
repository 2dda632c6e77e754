package io.quipu;

import io.quipu.v1.LogBoundary;
import io.quipu.v1.OffsetSpec;
import java.time.Instant;

/** A point in a partition at which reading begins or ends. */
public final class Place {
  /** The first record that can be read. */
  public static final Place EARLIEST =
      new Place(OffsetSpec.newBuilder().setBoundary(LogBoundary.LOG_BOUNDARY_EARLIEST));

  /** The end of the stored records. */
  public static final Place LATEST =
      new Place(OffsetSpec.newBuilder().setBoundary(LogBoundary.LOG_BOUNDARY_LATEST));

  final OffsetSpec spec;

  private Place(OffsetSpec.Builder spec) {
    this.spec = spec.build();
  }

  public static Place offset(long offset) {
    if (offset < 0) throw Errors.invalid("an offset must be at least 0, not " + offset);
    return new Place(OffsetSpec.newBuilder().setOffset(offset));
  }

  /**
   * Returns the place of the first record that the cluster stored at this time or later. If the
   * event times of the records are far from it, a reader logs a warning, and a new group is
   * refused: use {@link #eventTime} or {@link #appendTime} then.
   */
  public static Place time(Instant time) {
    return new Place(OffsetSpec.newBuilder().setTimeMs(time.toEpochMilli()));
  }

  /** Like {@link #time}, for a program that means the append time in any case. */
  public static Place appendTime(Instant time) {
    return new Place(OffsetSpec.newBuilder().setAppendTimeMs(time.toEpochMilli()));
  }

  /** Like {@link #time}, by event time. A record without one has its append time. */
  public static Place eventTime(Instant time) {
    return new Place(OffsetSpec.newBuilder().setEventTimeMs(time.toEpochMilli()));
  }
}
