package io.quipu;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;

/** Converts the values of a topic. Tombstones are null, and never reach a codec. */
public interface Codec<T> {
  /** Values are bytes. */
  Codec<byte[]> BYTES = of(value -> value, bytes -> bytes);

  /** Values are UTF-8 text. Other bytes are an error. */
  Codec<String> TEXT = of(value -> value.getBytes(UTF_8), Codec::textOf);

  byte[] encode(T value) throws Exception;

  T decode(byte[] bytes) throws Exception;

  /** A function that may throw a checked exception. */
  @FunctionalInterface
  interface Conversion<A, B> {
    B apply(A value) throws Exception;
  }

  /**
   * Returns a codec of two functions. For JSON: {@code Codec.of(mapper::writeValueAsBytes, bytes ->
   * mapper.readValue(bytes, Order.class))}.
   */
  static <T> Codec<T> of(Conversion<T, byte[]> encoder, Conversion<byte[], T> decoder) {
    return new Codec<>() {
      @Override
      public byte[] encode(T value) throws Exception {
        return encoder.apply(value);
      }

      @Override
      public T decode(byte[] bytes) throws Exception {
        return decoder.apply(bytes);
      }
    };
  }

  private static String textOf(byte[] bytes) throws CharacterCodingException {
    String text = new String(bytes, UTF_8);
    // The fast constructor replaces invalid bytes with this character.
    if (text.indexOf(0xfffd) >= 0) UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes));
    return text;
  }
}
