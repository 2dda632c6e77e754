package io.quipu;

import io.quipu.v1.CreateGroupRequest;
import io.quipu.v1.GroupMode;
import java.util.List;

/** The settings for {@link Client#createQueue}. */
public final class NewQueue {
  final CreateGroupRequest.Builder request = CreateGroupRequest.newBuilder();
  boolean existOk;

  private NewQueue(String name) {
    request.setName(name).setMode(GroupMode.GROUP_MODE_QUEUE).setStart(Place.EARLIEST.spec);
  }

  public static NewQueue named(String name) {
    return new NewQueue(name);
  }

  /** Adds topics, which are delivered in this order. A {@code *} matches any text. */
  public NewQueue topics(String... topics) {
    request.addAllTopics(List.of(topics));
    return this;
  }

  /** Sets the first record. The default is the earliest. */
  public NewQueue start(Place start) {
    request.setStart(start.spec);
    return this;
  }

  /** Sets a condition for the records, such as {@code region = 'eu'}. */
  public NewQueue filter(String filter) {
    request.setFilter(filter);
    return this;
  }

  /** Delivers the records with the same key one at a time, in order. */
  public NewQueue keyed() {
    request.setMode(GroupMode.GROUP_MODE_KEYED_QUEUE);
    return this;
  }

  /** Sets the number of failures after which a job becomes a dead letter. The default is 20. */
  public NewQueue maxAttempts(int attempts) {
    request.setMaxAttempts(Errors.checked("maxAttempts", attempts, 1, 1_000));
    return this;
  }

  /** Accepts an existing queue, which keeps its settings. */
  public NewQueue existOk() {
    existOk = true;
    return this;
  }
}
