package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.google.protobuf.ByteString;
import io.quipu.v1.Position;
import java.nio.file.Path;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

final class PositionsTest {
  private final JsonNode vectors =
      JsonMapper.shared().readTree(Path.of(System.getProperty("protos"), "positions.json"));

  @Test
  void validPositionsAreParsedAndWritten() {
    for (JsonNode vector : vectors.get("valid")) {
      Position.Builder expected = Position.newBuilder();
      for (var it : vector.get("offsets").properties()) {
        expected.putOffsets(Integer.parseUnsignedInt(it.getKey()), it.getValue().longValue());
      }
      expected.setTopicId(vector.path("topic_id").asString(""));
      expected.setReadingSinceMs(vector.path("since_ms").asLong(0));
      expected.setIncludesLostRecords(vector.has("lost"));
      JsonNode key = vector.get("key_hex");
      if (key != null) expected.setKey(ByteString.fromHex(key.asString()));
      String text = vector.get("text").asString();
      assertEquals(expected.build(), Positions.parse(text));
      String canonical = vector.has("canonical") ? vector.get("canonical").asString() : text;
      assertEquals(canonical, Positions.format(expected.build()));
    }
  }

  @Test
  void invalidPositionsAreRefused() {
    for (JsonNode vector : vectors.get("invalid")) {
      String text = vector.asString();
      assertThrows(QuipuException.InvalidArgument.class, () -> Positions.parse(text), text);
    }
  }

  @Test
  void positionCanHaveManyPartitions() {
    var pairs = IntStream.range(0, 10_000).mapToObj(it -> it + ":7");
    String text = pairs.collect(Collectors.joining(","));
    assertEquals(text, Positions.format(Positions.parse(text)));
  }
}
