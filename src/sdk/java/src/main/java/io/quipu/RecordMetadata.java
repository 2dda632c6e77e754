package io.quipu;

/** The place at which a record is stored. */
public record RecordMetadata(int partition, long offset) {}
