package io.quipu;

import java.util.Arrays;
import java.util.Objects;

/**
 * A named value of a record. A name can occur several times.
 *
 * @param value may be null, which differs from empty
 */
public record Header(String name, byte[] value) {
  public Header {
    Objects.requireNonNull(name, "name");
  }

  /** Returns the value as UTF-8 text, or null. */
  public String text() {
    return Records.textOf(value);
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Header it && name.equals(it.name) && Arrays.equals(value, it.value);
  }

  @Override
  public int hashCode() {
    return 31 * name.hashCode() + Arrays.hashCode(value);
  }

  @Override
  public String toString() {
    return name + "=" + text();
  }
}
