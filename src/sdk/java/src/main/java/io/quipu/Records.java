package io.quipu;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import io.quipu.v1.Delivery;
import io.quipu.v1.LogRecord;
import io.quipu.v1.StoredRecord;
import java.time.Instant;
import java.util.List;

/** Converts records to and from the messages of the API. */
final class Records {
  private static final String DELIVER_AT = "deliver-at-ms";
  private static final int MURMUR = 0x5bd1e995;

  private Records() {}

  /** Copies a record, so that the application can reuse its arrays. */
  static <T> LogRecord encode(ProducerRecord<T> record, Codec<T> codec) {
    LogRecord.Builder encoded = LogRecord.newBuilder();
    if (record.key() != null) encoded.setKey(ByteString.copyFrom(record.key()));
    T value = record.value();
    try {
      if (value != null) encoded.setValue(ByteString.copyFrom(codec.encode(value)));
    } catch (Exception e) {
      throw new QuipuException.InvalidArgument("cannot encode the value: " + e, "", e);
    }
    if (record.eventTime() != null) encoded.setEventTimeMs(record.eventTime().toEpochMilli());
    boolean isDelayed = record.delay() != null && !record.delay().isZero();
    for (Header header : record.headers()) {
      // A job that is sent again still has the header of its earlier delay.
      if (isDelayed && header.name().equals(DELIVER_AT)) continue;
      var added = encoded.addHeadersBuilder().setName(header.name());
      if (header.value() != null) added.setValue(ByteString.copyFrom(header.value()));
    }
    if (isDelayed) {
      String dueMs = Long.toString(System.currentTimeMillis() + record.delay().toMillis());
      encoded.addHeadersBuilder().setName(DELIVER_AT).setValue(ByteString.copyFromUtf8(dueMs));
    }
    return encoded.build();
  }

  static <T> ConsumerRecord<T> decode(
      String topic, int partition, StoredRecord it, Codec<T> codec) {
    T value;
    try {
      value = it.hasValue() ? codec.decode(it.getValue().toByteArray()) : null;
    } catch (Exception e) {
      String place = topic + "/" + partition + " at offset " + it.getOffset();
      throw new QuipuException("cannot decode the record of " + place + ": " + e, "", e);
    }
    return new ConsumerRecord<>(
        topic,
        partition,
        it.getOffset(),
        it.hasKey() ? it.getKey().toByteArray() : null,
        value,
        it.getHeadersCount() == 0
            ? List.of()
            : it.getHeadersList().stream().map(Records::decode).toList(),
        Instant.ofEpochMilli(it.getAppendTimeMs()),
        it.hasEventTimeMs() ? Instant.ofEpochMilli(it.getEventTimeMs()) : null);
  }

  static <T> Job<T> decode(Delivery job, Codec<T> codec) {
    var stored = storedOf(job.getRecord()).setOffset(job.getOffset());
    stored.setAppendTimeMs(job.getAppendTimeMs());
    var record = decode(job.getTopic(), job.getPartition(), stored.build(), codec);
    return new Job<>(record, job.getAttempt(), job.getReceipt());
  }

  static ProducerRecord<byte[]> decode(LogRecord record) {
    return ProducerRecord.from(decode("", 0, storedOf(record).build(), Codec.BYTES));
  }

  static byte[] bytesOf(String text) {
    return text == null ? null : text.getBytes(UTF_8);
  }

  static String textOf(byte[] bytes) {
    return bytes == null ? null : new String(bytes, UTF_8);
  }

  /** Returns the lower 31 bits of MurmurHash2 with Kafka's seed. All clients place keys by it. */
  static int hash(ByteString key) {
    int hash = 0x9747b28c ^ key.size();
    int word = 0;
    for (int at = 0; at < key.size(); at++) {
      word |= (key.byteAt(at) & 0xff) << (8 * (at % 4));
      if (at % 4 < 3) continue;
      word *= MURMUR;
      hash = (hash * MURMUR) ^ ((word ^ (word >>> 24)) * MURMUR);
      word = 0;
    }
    if (key.size() % 4 > 0) hash = (hash ^ word) * MURMUR;
    hash = (hash ^ (hash >>> 13)) * MURMUR;
    return (hash ^ (hash >>> 15)) & Integer.MAX_VALUE;
  }

  private static Header decode(io.quipu.v1.Header header) {
    return new Header(header.getName(), header.hasValue() ? header.getValue().toByteArray() : null);
  }

  private static StoredRecord.Builder storedOf(LogRecord record) {
    var stored = StoredRecord.newBuilder().addAllHeaders(record.getHeadersList());
    if (record.hasKey()) stored.setKey(record.getKey());
    if (record.hasValue()) stored.setValue(record.getValue());
    if (record.hasEventTimeMs()) stored.setEventTimeMs(record.getEventTimeMs());
    return stored;
  }
}
