package io.quipu;

import io.quipu.v1.ProduceRequest;

/** What must hold for the key of an {@linkplain Topic#append append}. */
public final class Condition {
  /** The fields that the condition sets in a request. */
  final ProduceRequest fields;

  private Condition(ProduceRequest.Builder fields) {
    this.fields = fields.build();
  }

  /** No record with the key follows this {@linkplain Reader#position position}. */
  public static Condition unchangedSince(String position) {
    return new Condition(ProduceRequest.newBuilder().setUnchangedSince(Positions.parse(position)));
  }

  /** The key has no record, or its last record is a tombstone. */
  public static Condition ifAbsent() {
    return new Condition(ProduceRequest.newBuilder().setIfAbsent(true));
  }
}
