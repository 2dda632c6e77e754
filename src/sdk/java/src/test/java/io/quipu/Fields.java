package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.HashSet;
import java.util.List;
import java.util.Set;
import tools.jackson.databind.JsonNode;

/** An object of a transcript, which notices the fields that nobody has read. */
final class Fields {
  private final JsonNode json;
  private final Set<String> unread;

  Fields(JsonNode json) {
    this.json = json;
    this.unread = new HashSet<>(json.propertyNames());
  }

  JsonNode get(String name) {
    unread.remove(name);
    return json.path(name);
  }

  String text(String name, String fallback) {
    return json.has(name) ? get(name).asString() : fallback;
  }

  int number(String name, int fallback) {
    return json.has(name) ? number(name) : fallback;
  }

  int number(String name) {
    assertTrue(json.has(name), "the field " + name + " is missing");
    return get(name).intValue();
  }

  void checkAllRead() {
    assertEquals(Set.of(), unread, "unknown fields");
  }

  static List<Long> offsetsOf(JsonNode array) {
    return array.valueStream().map(JsonNode::longValue).toList();
  }
}
