import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import io.quipu.Client;
import io.quipu.Codec;
import io.quipu.Condition;
import io.quipu.ConsumerRecord;
import io.quipu.Job;
import io.quipu.Place;
import io.quipu.Producer;
import io.quipu.ProducerRecord;
import io.quipu.QuipuException;
import io.quipu.Reader;
import io.quipu.Topic;
import io.quipu.v1.TransactionServiceGrpc;
import io.quipu.v1.WriteRequest;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Stream;

/** The program of the conformance test for the Java library. See conformance/mod.rs. */
public final class Driver {
  private static final FileOutputStream OUT = new FileOutputStream(FileDescriptor.out);
  private static final CompletableFuture<Void> STOPPED = new CompletableFuture<>();

  private Driver() {}

  public static void main(String[] args) {
    CompletableFuture<Integer> status = new CompletableFuture<>();
    // Only `halt` can replace the status that the JVM has after SIGTERM.
    Runnable stop =
        () -> {
          STOPPED.complete(null);
          Runtime.getRuntime().halt(status.join());
        };
    Runtime.getRuntime().addShutdownHook(new Thread(stop));
    try (Client client = Client.connect(args[0])) {
      STOPPED.thenRun(client::stop);
      run(client, args[1], Arrays.copyOfRange(args, 2, args.length));
    } catch (Exception | Error e) {
      e.printStackTrace();
      status.complete(1);
    }
    status.complete(0);
  }

  private static void run(Client client, String task, String[] args) throws Exception {
    Topic<String> orders = client.topic("orders", Codec.TEXT);
    switch (task) {
      case "produce" -> produce(orders);
      case "consume" -> consume(orders, args);
      case "follow" -> {
        try (Reader<String> reader = orders.reader().start(Place.EARLIEST).follow()) {
          for (ConsumerRecord<String> record : reader) show("follower", record);
        }
      }
      case "work" -> {
        var worker = client.worker(args[0], Codec.BYTES).concurrency(8);
        worker.lease(Duration.ofSeconds(5)).run(job -> store(client, args[1], job));
      }
      case "count" -> count(client.topic(args[0], Codec.TEXT));
      case "copy" -> copy(client.topic(args[0], Codec.BYTES), client.topic(args[1], Codec.BYTES));
      default -> throw new IllegalArgumentException("unknown task " + task);
    }
  }

  private static void produce(Topic<String> orders) {
    try (Producer<String> producer = orders.producer()) {
      var lines = new BufferedReader(new InputStreamReader(System.in, UTF_8)).lines();
      var records = lines.takeWhile(_ -> !STOPPED.isDone()).map(it -> it.strip().split(":", 2));
      records.forEach(parts -> producer.send(parts[0], parts[1]));
    }
  }

  private static void consume(Topic<String> orders, String[] args) throws Exception {
    Duration work = Duration.ofNanos(Math.round(Double.parseDouble(args[2]) * 1e9));
    var consumer = orders.consumer(args[0]).moreTopics(Arrays.copyOfRange(args, 3, args.length));
    consumer.run(
        record -> {
          // A sleep of zero gives up the processor, which takes long on a busy machine.
          if (!work.isZero()) Thread.sleep(work);
          show(args[1], record);
        });
  }

  private static void store(Client client, String topic, Job<byte[]> job) {
    WriteRequest.Builder write = WriteRequest.newBuilder();
    var batch = write.addRecordsBuilder().setTopic(topic).getBatchBuilder();
    batch.addRecordsBuilder().setValue(ByteString.copyFrom(job.value()));
    write.addAcksBuilder().addReceipts(job.receipt());
    client.call(TransactionServiceGrpc.getWriteMethod(), write.build());
  }

  private static void count(Topic<String> topic) throws InterruptedException {
    long count = 0;
    String position = "";
    while (!STOPPED.isDone()) {
      try (Reader<String> history = topic.reader().key("counter").position(position).replay()) {
        count += history.stream().count();
        position = history.position();
        var next = Stream.of(count, count + 1).map(it -> ProducerRecord.of("counter", "" + it));
        Condition condition = count > 0 ? Condition.unchangedSince(position) : Condition.ifAbsent();
        topic.append(next.toList(), condition);
      } catch (QuipuException.ConditionFailed | QuipuException.Closed e) {
        // Another program was faster, or this one has stopped.
      }
      Thread.sleep(50);
    }
  }

  private static void copy(Topic<byte[]> source, Topic<byte[]> target) {
    List<ConsumerRecord<byte[]>> records = source.reader().replay().stream().toList();
    for (int round = 0; round < 2; round++) {
      for (var it : records) target.send(ProducerRecord.from(it).withMessageId("" + it.offset()));
    }
  }

  /** Prints a line with one write, because several programs append to the same file. */
  private static void show(String name, ConsumerRecord<String> it) throws IOException {
    String line = name + " " + it.partition() + " " + it.offset() + " " + it.value() + "\n";
    OUT.write(line.getBytes(UTF_8));
  }
}
