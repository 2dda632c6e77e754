package io.quipu;

import com.google.protobuf.ByteString;
import io.quipu.v1.Position;
import java.util.Comparator;
import java.util.HexFormat;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** The text form of positions. {@code proto/positions.json} has its test vectors. */
final class Positions {
  // A repeated group for the pairs would overflow the stack with many partitions.
  private static final Pattern TEXT =
      Pattern.compile(
          "([\\d:,]+)?(?:@([\\da-fA-F-]{36}))?(?:\\.key-(\\p{XDigit}*))?"
              + "(?:\\.since-(\\d+))?(\\.lost)?");

  private Positions() {}

  static Position parse(String text) {
    Matcher parts = TEXT.matcher(text);
    if (!parts.matches()) throw invalid(text);
    var position = Position.newBuilder().setIncludesLostRecords(parts.group(5) != null);
    try {
      for (String pair : parts.group(1) == null ? new String[0] : parts.group(1).split(",", -1)) {
        String[] numbers = pair.split(":", -1);
        int partition = Integer.parseUnsignedInt(numbers[0]);
        if (numbers.length != 2 || position.containsOffsets(partition)) throw invalid(text);
        position.putOffsets(partition, Long.parseLong(numbers[1]));
      }
      if (parts.group(2) != null) position.setTopicId(parts.group(2));
      if (parts.group(3) != null) position.setKey(ByteString.fromHex(parts.group(3)));
      if (parts.group(4) != null) position.setReadingSinceMs(Long.parseLong(parts.group(4)));
    } catch (NumberFormatException e) {
      throw invalid(text);
    }
    return position.build();
  }

  static String format(Position position) {
    String text =
        position.getOffsetsMap().keySet().stream()
            .sorted(Comparator.comparingLong(Integer::toUnsignedLong))
            .map(it -> Integer.toUnsignedString(it) + ":" + position.getOffsetsOrThrow(it))
            .collect(Collectors.joining(","));
    if (!position.getTopicId().isEmpty()) text += "@" + position.getTopicId();
    byte[] key = position.getKey().toByteArray();
    if (position.hasKey()) text += ".key-" + HexFormat.of().formatHex(key);
    if (position.getReadingSinceMs() > 0) text += ".since-" + position.getReadingSinceMs();
    return position.getIncludesLostRecords() ? text + ".lost" : text;
  }

  private static QuipuException invalid(String text) {
    return Errors.invalid(
        "invalid position \"" + text + "\": use that of a reader, or pairs such as \"0:42,1:7\"");
  }
}
