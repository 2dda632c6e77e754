package io.quipu;

import java.util.Optional;

/**
 * The result of {@link Topic#latest}.
 *
 * @param record empty if the key has no record, or if its last one is a tombstone
 * @param position the position for a conditional append, or for a reader of the key
 */
public record Latest<T>(Optional<ConsumerRecord<T>> record, String position) {}
