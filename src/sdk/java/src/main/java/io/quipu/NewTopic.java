package io.quipu;

import io.quipu.v1.CreateTopicRequest;

/** The settings for {@link Client#createTopic}. */
public final class NewTopic {
  final CreateTopicRequest.Builder request = CreateTopicRequest.newBuilder();
  boolean existOk;

  private NewTopic(String name) {
    request.setName(name);
  }

  public static NewTopic named(String name) {
    return new NewTopic(name);
  }

  /** Sets the number of partitions. The default is that of the node, usually 1. */
  public NewTopic partitions(int count) {
    request.setPartitionCount(Errors.checked("partitions", count, 1, Integer.MAX_VALUE));
    return this;
  }

  /** Sets the number of replicas. The default is 3, or 1 in a smaller cluster. */
  public NewTopic replicas(int count) {
    request.setReplicationFactor(Errors.checked("replicas", count, 1, Integer.MAX_VALUE));
    return this;
  }

  /** Adds a setting, such as {@code retention.ms} with {@code 7days}. */
  public NewTopic setting(String name, String value) {
    request.putConfig(name, value);
    return this;
  }

  /** Accepts an existing topic, which keeps its partitions and settings. */
  public NewTopic existOk() {
    existOk = true;
    return this;
  }
}
