import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.locks.LockSupport;
import org.HdrHistogram.ConcurrentHistogram;
import org.HdrHistogram.Histogram;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.LongSerializer;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Loads of Kafka's Java client:
 *
 * <pre>
 * Clients transactions PRODUCERS RECORDS RECORD_BYTES VALUES SERVERS
 * Clients table KEYS UPDATES VALUES SERVERS
 * Clients keys PARTITIONS PRODUCERS RECORD_BYTES IN_FLIGHT VALUES SERVERS
 * Clients flood PARTITIONS HAS_KEYS RECORD_BYTES VALUES SERVERS
 * Clients steady PARTITIONS RECORDS_PER_SECOND RECORD_BYTES VALUES SERVERS
 * </pre>
 *
 * VALUES is a file with one value after the other. A table has values of its own. `flood-memory`
 * floods a topic of Quipu without syncs. With `flood-topic-zstd` the brokers compress, and with
 * `flood-client-zstd` the producer does.
 *
 * For each line `lap MILLISECONDS`, it prints a number of operations and their nanoseconds. The
 * last two loads add the median and the 99th percentile of their latencies, in nanoseconds. For a
 * table, `lap 0` prints the size of a replica.
 */
public class Clients {
    static String servers;
    static Path valuesFile;
    /** Each load has a topic of its own, so that several loads can use the same servers. */
    static String topic;
    /** The latencies of the current lap in nanoseconds. */
    static final Histogram latencies = new ConcurrentHistogram(Duration.ofMinutes(5).toNanos(), 3);

    /** Works until `end`, a value of `System.nanoTime`. Returns the number of operations. */
    interface Lap {
        long run(long start, long end) throws Exception;
    }

    public static void main(String[] arguments) throws Exception {
        int end = arguments.length - 2;
        int[] numbers = Arrays.stream(arguments, 1, end).mapToInt(Integer::parseInt).toArray();
        valuesFile = Path.of(arguments[end]);
        servers = arguments[end + 1];
        topic = String.join("-", Arrays.copyOf(arguments, end));
        // Only the main thread would end the program otherwise.
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        Lap lap = switch (arguments[0]) {
            case "transactions" -> transactions(numbers[0], numbers[1], numbers[2]);
            case "table" -> table(numbers[0], numbers[1]);
            case "keys" -> keys(numbers[0], numbers[1], numbers[2], numbers[3]);
            case "flood" -> {
                createTopic(numbers[0], Map.of());
                yield flood(numbers[0], numbers[1] == 1, numbers[2], "none");
            }
            case "flood-memory" -> {
                createTopicWithoutSyncs(numbers[0]);
                yield flood(numbers[0], numbers[1] == 1, numbers[2], "none");
            }
            case "flood-topic-zstd" -> {
                createTopic(numbers[0], Map.of("compression.type", "zstd"));
                yield flood(numbers[0], numbers[1] == 1, numbers[2], "none");
            }
            case "flood-client-zstd" -> {
                createTopic(numbers[0], Map.of());
                yield flood(numbers[0], numbers[1] == 1, numbers[2], "zstd");
            }
            case "steady" -> steady(numbers[0], numbers[1], numbers[2]);
            default -> throw new IllegalArgumentException("unknown load " + arguments[0]);
        };
        System.out.println("ready");
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            latencies.reset();
            long start = System.nanoTime();
            long operations =
                    lap.run(start, start + 1_000_000 * Long.parseLong(line.split(" ")[1]));
            String result = operations + " " + (System.nanoTime() - start);
            if (latencies.getTotalCount() > 0) {
                result += " " + latencies.getValueAtPercentile(50);
                result += " " + latencies.getValueAtPercentile(99);
            }
            System.out.println(result);
        }
    }

    /** Ends the program if there is an error. */
    static void fail(Throwable error) {
        if (error != null) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    static void createTopic(int partitions, Map<String, String> settings) throws Exception {
        try (Admin admin = Admin.create(config())) {
            while (admin.describeCluster().nodes().get().size() < 3) {
                Thread.sleep(200);
            }
            admin.createTopics(
                    List.of(new NewTopic(topic, partitions, (short) 3).configs(settings)))
                    .all().get();
        }
    }

    /** Uses Quipu's HTTP API, because Kafka's protocol accepts only Kafka's settings. */
    static void createTopicWithoutSyncs(int partitions) throws Exception {
        String json = """
                {"name": "%s", "partition_count": %d, "config": {"durability": "memory"}}"""
                .formatted(topic, partitions);
        String url = "http://" + servers.split(",")[0] + "/quipu.v1.TopicService/CreateTopic";
        var request = HttpRequest.newBuilder(URI.create(url))
                .version(HttpClient.Version.HTTP_1_1)
                .header("content-type", "application/json")
                .POST(HttpRequest.BodyPublishers.ofString(json));
        var response = HttpClient.newHttpClient().send(request.build(), BodyHandlers.ofString());
        if (response.statusCode() != 200) {
            throw new IllegalStateException(response.body());
        }
    }

    /** Runs each lap in a thread of its own, and adds their operations. */
    static Lap together(List<Lap> laps) {
        return (start, end) -> {
            var threads = Executors.newCachedThreadPool();
            long count = 0;
            for (var task : threads.invokeAll(laps.stream()
                    .map(lap -> (Callable<Long>) () -> lap.run(start, end))
                    .toList())) {
                count += task.get();
            }
            threads.shutdown();
            return count;
        };
    }

    static Map<String, Object> config() {
        return new HashMap<>(Map.of("bootstrap.servers", servers));
    }

    static KafkaProducer<String, String> producer(String key, String value) {
        Map<String, Object> config = config();
        config.put(key, value);
        return new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
    }

    /** Commits transactions with records in two partitions, and counts the transactions. */
    static Lap transactions(int producers, int records, int recordBytes) throws Exception {
        createTopic(2, Map.of());
        Values values = Values.read(recordBytes);
        List<Lap> laps = new ArrayList<>();
        while (laps.size() < producers) {
            var producer = producer("transactional.id", "load-" + laps.size());
            producer.initTransactions();
            laps.add((start, end) -> {
                long count = 0;
                for (; System.nanoTime() < end; count++) {
                    producer.beginTransaction();
                    for (int n = 0; n < records; n++) {
                        String value = new String(values.get(count * records + n), ISO_8859_1);
                        producer.send(new ProducerRecord<>(topic, n % 2, null, value));
                    }
                    producer.commitTransaction();
                }
                return count;
            });
        }
        return together(laps);
    }

    /**
     * Sends records that each have their number as their key. librdkafka would be unfair to Kafka
     * here: it sends a request for each partition, and a broker serves the requests of a connection
     * one after the other.
     */
    static Lap keys(int partitions, int producers, int recordBytes, int inFlight) throws Exception {
        createTopic(partitions, Map.of());
        Values values = Values.read(recordBytes);
        List<Lap> laps = new ArrayList<>();
        while (laps.size() < producers) {
            long firstKey = (long) laps.size() << 32;
            var producer = readyProducer(partitions, "none");
            laps.add((start, end) -> {
                var waiting = new ArrayDeque<Future<?>>();
                long count = 0;
                for (; System.nanoTime() < end; count++) {
                    if (waiting.size() == inFlight / producers) {
                        waiting.remove().get();
                    }
                    byte[] value = values.get(count);
                    waiting.add(
                            producer.send(new ProducerRecord<>(topic, firstKey + count, value)));
                }
                while (!waiting.isEmpty()) {
                    waiting.remove().get();
                }
                return count;
            });
        }
        return together(laps);
    }

    /**
     * One producer sends as fast as its buffer allows. The latency ends at the acknowledgement, and
     * most of it is the time in that buffer.
     */
    static Lap flood(int partitions, boolean hasKeys, int recordBytes, String codec)
            throws Exception {
        Values values = Values.read(recordBytes);
        var producer = readyProducer(partitions, codec);
        return (start, end) -> {
            long count = 0;
            for (; System.nanoTime() < end; count++) {
                long sent = System.nanoTime();
                Callback onAcknowledged = (metadata, error) -> {
                    fail(error);
                    latencies.recordValue(System.nanoTime() - sent);
                };
                Long key = hasKeys ? Long.valueOf(count) : null;
                producer.send(new ProducerRecord<>(topic, key, values.get(count)), onAcknowledged);
            }
            producer.flush();
            return count;
        };
    }

    /**
     * One producer sends records with keys at a fixed rate, and one consumer reads them. The
     * latency ends at the consumer. It begins when the record is due, so a producer that falls
     * behind hides no delay.
     */
    static Lap steady(int partitions, int recordsPerSecond, int recordBytes) throws Exception {
        createTopic(partitions, Map.of());
        Values values = Values.read(recordBytes);
        var producer = readyProducer(partitions, "none");
        var consumer = consumerAtEnd(partitions);
        long interval = 1_000_000_000L / recordsPerSecond;
        Lap produce = (start, end) -> {
            for (long key = 0; key < (end - start) / interval; key++) {
                long due = start + key * interval;
                while (System.nanoTime() < due) {
                    LockSupport.parkNanos(due - System.nanoTime());
                }
                byte[] value = ByteBuffer.wrap(values.get(key).clone()).putLong(due).array();
                producer.send(
                        new ProducerRecord<>(topic, key, value), (metadata, error) -> fail(error));
            }
            return 0;
        };
        Lap consume = (start, end) -> {
            long count = 0;
            while (count < (end - start) / interval) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    long due = ByteBuffer.wrap(record.value()).getLong();
                    latencies.recordValue(System.nanoTime() - due);
                    count++;
                }
            }
            return count;
        };
        return together(List.of(produce, consume));
    }

    /** The values of the file, which repeat after the last one. */
    record Values(byte[][] all) {
        static Values read(int length) throws IOException {
            byte[] file = Files.readAllBytes(valuesFile);
            byte[][] all = new byte[file.length / length][];
            Arrays.setAll(all, n -> Arrays.copyOfRange(file, n * length, (n + 1) * length));
            return new Values(all);
        }

        byte[] get(long number) {
            return all[(int) (number % all.length)];
        }
    }

    /**
     * Returns a producer that has stored a record in each partition. With the codec `none`, it has
     * the default settings.
     */
    static KafkaProducer<Long, byte[]> readyProducer(int partitions, String codec) {
        Map<String, Object> config = config();
        config.put("compression.type", codec);
        var producer = new KafkaProducer<>(config, new LongSerializer(), new ByteArraySerializer());
        // If a later batch overtakes the first batch of a producer in a new partition, Kafka
        // refuses the first one for ever.
        for (int partition = 0; partition < partitions; partition++) {
            producer.send(new ProducerRecord<>(topic, partition, null, new byte[0]));
        }
        producer.flush();
        return producer;
    }

    /**
     * Returns a consumer with the default settings at the end of all partitions. It commits offsets
     * like a member of a group. It does not join the group, because it is suspended between laps.
     */
    static KafkaConsumer<byte[], byte[]> consumerAtEnd(int partitions) {
        Map<String, Object> config = config();
        config.put("group.id", topic);
        var bytes = new ByteArrayDeserializer();
        var consumer = new KafkaConsumer<>(config, bytes, bytes);
        List<TopicPartition> all = new ArrayList<>();
        for (int partition = 0; partition < partitions; partition++) {
            all.add(new TopicPartition(topic, partition));
        }
        consumer.assign(all);
        consumer.endOffsets(all).forEach(consumer::seek);
        return consumer;
    }

    static Lap table(int keys, int updates) throws Exception {
        createTopic(1, Map.of("cleanup.policy", "compact", "max.compaction.lag.ms", "1000"));
        return (start, end) -> end == start ? size() : compact(keys, updates);
    }

    /** Updates random keys, and waits until the topic has few other records. */
    static long compact(int keys, int updates) throws Exception {
        Random random = new Random(1);
        try (var producer = producer("compression.type", "zstd")) {
            for (int n = 0; n < updates; n++) {
                int key = random.nextInt(keys);
                String value = "{\"account\":" + key + ",\"balance\":" + random.nextInt()
                        + ",\"session\":\"" + Long.toHexString(random.nextLong())
                        + "\",\"currency\":\"EUR\",\"state\":\"active\"}";
                producer.send(new ProducerRecord<>(topic, "account-" + key, value));
            }
            do {
                // Kafka compacts a segment only after a record has begun the next one.
                producer.send(new ProducerRecord<>(topic, "last", "")).get();
                Thread.sleep(200);
            } while (!hasAtMost(keys + 100));
        }
        return updates;
    }

    static long size() throws Exception {
        try (Admin admin = Admin.create(config())) {
            var directories =
                    admin.describeLogDirs(List.of(1)).allDescriptions().get().get(1).values();
            return directories.iterator().next().replicaInfos()
                    .get(new TopicPartition(topic, 0)).size();
        }
    }

    static boolean hasAtMost(int records) {
        List<TopicPartition> partitions = List.of(new TopicPartition(topic, 0));
        try (var consumer =
                new KafkaConsumer<>(config(), new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            long end = consumer.endOffsets(partitions).get(partitions.get(0));
            while (records >= 0 && consumer.position(partitions.get(0)) < end) {
                records -= consumer.poll(Duration.ofSeconds(1)).count();
            }
            return records >= 0;
        }
    }
}
