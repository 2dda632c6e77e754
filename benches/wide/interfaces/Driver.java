import static java.nio.charset.StandardCharsets.ISO_8859_1;

import io.quipu.Client;
import io.quipu.Codec;
import io.quipu.Condition;
import io.quipu.Place;
import io.quipu.Producer;
import io.quipu.ProducerRecord;
import io.quipu.Reader;
import io.quipu.Topic;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Does one operation of the wide benchmark with the Java library.
 *
 * <p>It connects, prints "ready", and waits for a line of input. Then it does the work, prints the
 * number of records or an error, and waits again, so that the benchmark can read its clock. The
 * arguments are the operation, the address, the name, the output topic, the file with the records,
 * and the concurrency.
 */
public final class Driver {
  private final List<ProducerRecord<byte[]>> records = new ArrayList<>();
  private final AtomicInteger handled = new AtomicInteger();
  private final Client client;
  private final Topic<byte[]> topic;
  private final int concurrency;

  private Driver(String[] args) throws IOException {
    // This encoding keeps every byte.
    for (String line : Files.readString(Path.of(args[4]), ISO_8859_1).split("\n")) {
      String[] parts = line.split(":", 2);
      if (parts.length < 2) continue;
      records.add(ProducerRecord.of(parts[0].getBytes(ISO_8859_1), parts[1].getBytes(ISO_8859_1)));
    }
    concurrency = Integer.parseInt(args[5]);
    client = Client.connect(args[1]);
    topic = client.topic(args[2], Codec.BYTES);
  }

  public static void main(String[] args) {
    try {
      Driver driver = new Driver(args);
      IO.println("ready");
      IO.readln();
      driver.run(args[0]);
      IO.println(driver.handled.get());
    } catch (IOException | RuntimeException e) {
      IO.println(e.toString().replace('\n', ' '));
    }
    IO.readln();
  }

  private void run(String operation) {
    switch (operation) {
      case "produce" -> {
        try (Producer<byte[]> producer = topic.producer()) {
          records.forEach(producer::send);
        }
        handled.set(records.size());
      }
      case "replay" -> replay(topic.reader());
      case "search_key" -> replay(topic.reader().key(records.getFirst().key()));
      case "replay_by_event_time" ->
          replay(topic.reader().start(Place.eventTime(Instant.ofEpochMilli(1_000_000_000_000L))));
      case "history" -> records.forEach(it -> replay(topic.reader().key(it.key())));
      case "latest" -> {
        for (ProducerRecord<byte[]> record : records) {
          if (topic.reader().key(record.key()).latest().record().isPresent()) count();
        }
      }
      case "consume" -> topic.consumer(topic.name()).run(_ -> count());
      case "work" ->
          client.worker(topic.name(), Codec.BYTES).concurrency(concurrency).run(_ -> count());
      case "append" -> {
        for (ProducerRecord<byte[]> record : records) {
          topic.append(List.of(record), Condition.unchangedSince("0:" + handled.getAndIncrement()));
        }
      }
      default -> throw new IllegalArgumentException("unknown operation " + operation);
    }
  }

  private void replay(Reader.Builder<byte[]> selection) {
    try (Reader<byte[]> reader = selection.replay()) {
      reader.forEach(_ -> handled.incrementAndGet());
    }
  }

  /** Counts a record, and ends the consumer or worker at the last one. */
  private void count() {
    if (handled.incrementAndGet() == records.size()) client.stop();
  }
}
