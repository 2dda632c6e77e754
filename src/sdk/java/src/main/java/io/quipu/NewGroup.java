package io.quipu;

import io.quipu.v1.CreateGroupRequest;
import io.quipu.v1.GroupMode;
import java.time.Duration;
import java.util.List;

/** The settings for {@link Client#createGroup}. */
public final class NewGroup {
  final CreateGroupRequest.Builder request = CreateGroupRequest.newBuilder();
  boolean existOk;

  private NewGroup(String name) {
    request.setName(name).setMode(GroupMode.GROUP_MODE_ORDERED).setStart(Place.EARLIEST.spec);
  }

  public static NewGroup named(String name) {
    return new NewGroup(name);
  }

  /** Adds topics. A {@code *} matches any text. */
  public NewGroup topics(String... topics) {
    request.addAllTopics(List.of(topics));
    return this;
  }

  /** Sets the first record. The default is the earliest. */
  public NewGroup start(Place start) {
    request.setStart(start.spec);
    return this;
  }

  /** Sets a condition for the records, such as {@code region = 'eu'}. */
  public NewGroup filter(String filter) {
    request.setFilter(filter);
    return this;
  }

  /** Sets the time after which an unresponsive member loses its partitions: 30 seconds. */
  public NewGroup sessionTimeout(Duration timeout) {
    request.setSessionTimeoutMs((int) Errors.checked("sessionTimeout", timeout, 2_000, 3_600_000));
    return this;
  }

  /** Accepts an existing group, which keeps its settings. */
  public NewGroup existOk() {
    existOk = true;
    return this;
  }
}
