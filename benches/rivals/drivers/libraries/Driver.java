import io.quipu.Client;
import io.quipu.Codec;
import io.quipu.Header;
import io.quipu.ProducerRecord;
import io.quipu.Topic;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CancellationException;
import java.util.function.BooleanSupplier;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Produces and consumes with Quipu's library or with Kafka's client. See ../../libraries.rs. */
public final class Driver {
  private static final String TOPIC = "libraries";
  private static final byte[] TRACE = "0123456789abcdef".getBytes();
  private static final Header HEADER = new Header("trace", TRACE);
  private static final List<byte[]> KEYS = new ArrayList<>();
  private static final List<byte[]> VALUES = new ArrayList<>();
  private static boolean hasHeader;

  private interface Library {
    void produce(int count);

    /** Calls {@code onRecord} as the member of a new group, until that returns false. */
    void consume(BooleanSupplier onRecord);
  }

  public static void main(String[] args) throws Exception {
    int length = Integer.parseInt(args[2]);
    byte[] values = Files.readAllBytes(Path.of(args[5]));
    for (int index = 0; index < Integer.parseInt(args[1]); index++) {
      KEYS.add(Integer.toString(index).getBytes());
      VALUES.add(Arrays.copyOfRange(values, index * length, (index + 1) * length));
    }
    hasHeader = args[3].equals("1");
    Library library = args[0].equals("quipu") ? new Quipu(args[6]) : new Kafka(args[6]);
    // The compiler needs some seconds until either client has its full speed.
    for (int round = 0; round < 5; round++) library.produce(100_000);
    timeConsumer(library, 400_000);
    IO.println("ready");
    for (String line = IO.readln(); line != null; line = IO.readln()) {
      int count = Integer.parseInt(line.split(" ")[1]);
      long started = System.nanoTime();
      if (line.startsWith("produce")) {
        library.produce(count);
        IO.println(count + " " + (System.nanoTime() - started));
      } else {
        IO.println(count + " " + timeConsumer(library, count));
      }
    }
    System.exit(0);
  }

  private static long timeConsumer(Library library, int count) {
    long[] times = new long[2];
    int[] seen = {0};
    library.consume(
        () -> {
          if (seen[0] == 0 || seen[0] == count) times[seen[0] / count] = System.nanoTime();
          return seen[0]++ < count;
        });
    return times[1] - times[0];
  }

  private static final class Quipu implements Library {
    private final Topic<byte[]> topic;
    private final io.quipu.Producer<byte[]> producer;

    Quipu(String servers) {
      topic = Client.connect(servers).topic(TOPIC, Codec.BYTES);
      producer = topic.producer();
    }

    @Override
    public void produce(int count) {
      for (int sent = 0; sent < count; sent++) {
        int index = sent % KEYS.size();
        var record = ProducerRecord.of(KEYS.get(index), VALUES.get(index));
        producer.send(hasHeader ? record.withHeader(HEADER) : record);
      }
      producer.flush();
    }

    @Override
    public void consume(BooleanSupplier onRecord) {
      try {
        topic.consumer(UUID.randomUUID().toString()).run(
            _ -> {
              if (!onRecord.getAsBoolean()) throw new CancellationException();
            });
      } catch (CancellationException end) {
        return;
      }
    }
  }

  private static final class Kafka implements Library {
    private final String servers;
    private final KafkaProducer<byte[], byte[]> producer;

    Kafka(String servers) {
      this.servers = servers;
      // With its default batches of 16 KiB, the client would be no rival.
      Map<String, Object> config = Map.of("bootstrap.servers", servers, "batch.size", 1 << 18);
      producer = new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
    }

    @Override
    public void produce(int count) {
      for (int sent = 0; sent < count; sent++) {
        int index = sent % KEYS.size();
        var record =
            new org.apache.kafka.clients.producer.ProducerRecord<>(
                TOPIC, KEYS.get(index), VALUES.get(index));
        if (hasHeader) record.headers().add("trace", TRACE);
        producer.send(record, (_, error) -> exitAfter(error));
      }
      producer.flush();
    }

    @Override
    public void consume(BooleanSupplier onRecord) {
      Map<String, Object> config =
          Map.of(
              "bootstrap.servers", servers,
              "group.id", UUID.randomUUID().toString(),
              "auto.offset.reset", "earliest");
      var bytes = new ByteArrayDeserializer();
      try (var consumer = new KafkaConsumer<>(config, bytes, bytes)) {
        consumer.subscribe(List.of(TOPIC));
        while (true) {
          for (var _ : consumer.poll(Duration.ofSeconds(1))) {
            if (!onRecord.getAsBoolean()) return;
          }
        }
      }
    }

    private static void exitAfter(Exception error) {
      if (error == null) return;
      error.printStackTrace();
      Runtime.getRuntime().halt(1);
    }
  }
}
