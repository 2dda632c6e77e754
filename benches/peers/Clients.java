import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Loads of Kafka's Java client: `Clients transactions PRODUCERS RECORDS SERVERS` or `Clients table KEYS UPDATES SERVERS`.
 * For each line `lap MILLISECONDS`, it prints a number of operations and their nanoseconds. For a table, `lap 0` prints
 * the size of a replica.
 */
public class Clients {
    static String servers;

    public static void main(String[] arguments) throws Exception {
        int first = Integer.parseInt(arguments[1]);
        int second = Integer.parseInt(arguments[2]);
        servers = arguments[3];
        boolean isTable = arguments[0].equals("table");
        Map<String, String> compacted = Map.of("cleanup.policy", "compact", "max.compaction.lag.ms", "1000");
        try (Admin admin = Admin.create(config())) {
            while (admin.describeCluster().nodes().get().size() < 3) {
                Thread.sleep(200);
            }
            NewTopic topic = new NewTopic("load", isTable ? 1 : 2, (short) 3).configs(isTable ? compacted : Map.of());
            admin.createTopics(List.of(topic)).all().get();
        }
        List<KafkaProducer<String, String>> producers = new ArrayList<>();
        for (int n = 0; n < first && !isTable; n++) {
            producers.add(producer("transactional.id", "load-" + n));
            producers.get(n).initTransactions();
        }
        System.out.println("ready");
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            long start = System.nanoTime();
            long end = start + 1_000_000 * Long.parseLong(line.split(" ")[1]);
            long operations = !isTable ? commit(producers, second, end) : end == start ? size() : compact(first, second);
            System.out.println(operations + " " + (System.nanoTime() - start));
        }
    }

    static Map<String, Object> config() {
        return new HashMap<>(Map.of("bootstrap.servers", servers));
    }

    static KafkaProducer<String, String> producer(String key, String value) {
        Map<String, Object> config = config();
        config.put(key, value);
        return new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
    }

    /** Commits transactions with records in two partitions until `end`. Returns their number. */
    static long commit(List<KafkaProducer<String, String>> producers, int records, long end) throws Exception {
        String value = "x".repeat(100);
        List<Callable<Long>> tasks = producers.stream().map(producer -> (Callable<Long>) () -> {
            long count = 0;
            for (; System.nanoTime() < end; count++) {
                producer.beginTransaction();
                for (int n = 0; n < records; n++) {
                    producer.send(new ProducerRecord<>("load", n % 2, null, value));
                }
                producer.commitTransaction();
            }
            return count;
        }).toList();
        var threads = Executors.newCachedThreadPool();
        long count = 0;
        for (var task : threads.invokeAll(tasks)) {
            count += task.get();
        }
        threads.shutdown();
        return count;
    }

    /** Updates random keys, and waits until the topic has few other records. */
    static long compact(int keys, int updates) throws Exception {
        Random random = new Random(1);
        try (var producer = producer("compression.type", "zstd")) {
            for (int n = 0; n < updates; n++) {
                int key = random.nextInt(keys);
                String value = "{\"account\":" + key + ",\"balance\":" + random.nextInt() + ",\"session\":\""
                        + Long.toHexString(random.nextLong()) + "\",\"currency\":\"EUR\",\"state\":\"active\"}";
                producer.send(new ProducerRecord<>("load", "account-" + key, value));
            }
            do {
                // Kafka compacts a segment only after a record has begun the next one.
                producer.send(new ProducerRecord<>("load", "last", "")).get();
                Thread.sleep(200);
            } while (!hasAtMost(keys + 100));
        }
        return updates;
    }

    static long size() throws Exception {
        try (Admin admin = Admin.create(config())) {
            var directories = admin.describeLogDirs(List.of(1)).allDescriptions().get().get(1).values();
            return directories.iterator().next().replicaInfos().get(new TopicPartition("load", 0)).size();
        }
    }

    static boolean hasAtMost(int records) {
        List<TopicPartition> partitions = List.of(new TopicPartition("load", 0));
        try (var consumer = new KafkaConsumer<>(config(), new StringDeserializer(), new StringDeserializer())) {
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
