package io.quipu;

import io.quipu.v1.ConsumeGap;

/**
 * Offsets without records: they were deleted before they were read, or skipped.
 *
 * @param toOffset the offset at which reading continues
 * @param isSkip true if the partition skipped the offsets after a recovery, failover or restore
 * @param followsLostRecords true if the consumer has read records that are now lost
 */
public record Gap(
    String topic,
    int partition,
    long fromOffset,
    long toOffset,
    boolean isSkip,
    boolean followsLostRecords) {
  static Gap of(String topic, int partition, ConsumeGap gap) {
    long from = gap.getFromOffset();
    return new Gap(
        topic, partition, from, gap.getToOffset(), gap.getIsSkip(), gap.getFollowsLostRecords());
  }

  @Override
  public String toString() {
    String name = topic + "/" + partition;
    return isSkip
        ? name + " was recreated or may have lost records, and continues at offset " + toOffset
        : "the records of %s from offset %d to %d were deleted before they were read"
            .formatted(name, fromOffset, toOffset - 1);
  }
}
