import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Set;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.consumer.OffsetOutOfRangeException;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;

/** Stores and reads records through Kafka's own client, like the programs in {@code clients}. */
public class Exchange {
    private static final String STRINGS = "org.apache.kafka.common.serialization.String";

    public static void main(String[] arguments) throws Exception {
        List<String> list = Arrays.asList(arguments);
        switch (arguments[0]) {
            case "produce" -> produce(arguments[1]);
            case "transform" -> transform(arguments[1], arguments[2]);
            default -> consume(
                arguments[1], arguments[2], Integer.parseInt(arguments[3]),
                list.subList(4, list.size()));
        }
    }

    private static Properties config(Map<String, String> rest) {
        Properties config = new Properties();
        String login = "org.apache.kafka.common.security.plain.PlainLoginModule required "
            + "username=\"%s\" password=\"%s\";";
        config.put("bootstrap.servers", System.getenv("SERVERS"));
        config.put("security.protocol", "SASL_SSL");
        config.put("ssl.truststore.type", "PEM");
        config.put("ssl.truststore.location", System.getenv("CA"));
        config.put("sasl.mechanism", "PLAIN");
        config.put("sasl.jaas.config",
            login.formatted(System.getenv("USER_NAME"), System.getenv("TOKEN")));
        config.putAll(rest);
        return config;
    }

    private static void produce(String topic) throws Exception {
        long longest = 0;
        for (String codec : List.of("none", "gzip", "snappy", "lz4", "zstd")) {
            Map<String, String> rest = Map.of(
                "compression.type", codec,
                "key.serializer", STRINGS + "Serializer",
                "value.serializer", STRINGS + "Serializer");
            try (KafkaProducer<String, String> producer = new KafkaProducer<>(config(rest))) {
                for (int first = 0; first < 200; first += 10) {
                    long started = System.nanoTime();
                    List<Future<?>> sent = new ArrayList<>();
                    for (int n = first; n < first + 10; n++) {
                        sent.add(
                            producer.send(new ProducerRecord<>(topic, "" + n, codec + " " + n)));
                    }
                    for (Future<?> record : sent) {
                        record.get();
                    }
                    if (first > 0) {
                        longest = Math.max(longest, System.nanoTime() - started);
                    }
                }
            }
        }
        System.out.println("longest pause: " + longest / 1_000_000 + " ms");
    }

    /**
     * Copies the records of a topic in transactions, each to the same partition of another topic.
     */
    private static void transform(String source, String target) {
        Map<String, String> writes = Map.of(
            "transactional.id", "transform",
            "key.serializer", STRINGS + "Serializer",
            "value.serializer", STRINGS + "Serializer");
        Map<String, String> reads = Map.of(
            "group.id", "transform",
            "group.instance.id", "transform",
            "auto.offset.reset", "earliest",
            "enable.auto.commit", "false",
            "max.poll.records", "20",
            "group.protocol", System.getenv("PROTOCOL"),
            "key.deserializer", STRINGS + "Deserializer",
            "value.deserializer", STRINGS + "Deserializer");
        KafkaProducer<String, String> producer = new KafkaProducer<>(config(writes));
        KafkaConsumer<String, String> consumer = new KafkaConsumer<>(config(reads));
        producer.initTransactions();
        consumer.subscribe(List.of(source));
        while (true) {
            ConsumerRecords<String, String> records = consumer.poll(Duration.ofMillis(100));
            if (records.isEmpty()) {
                continue;
            }
            producer.beginTransaction();
            try {
                Map<TopicPartition, OffsetAndMetadata> ends = new HashMap<>();
                for (ConsumerRecord<String, String> record : records) {
                    producer.send(
                        new ProducerRecord<>(target, record.partition(), null, record.value()));
                    ends.put(new TopicPartition(source, record.partition()),
                        new OffsetAndMetadata(record.offset() + 1));
                }
                producer.sendOffsetsToTransaction(ends, consumer.groupMetadata());
                producer.commitTransaction();
            } catch (KafkaException error) {
                System.err.println("aborting: " + error);
                // This fails if the producer cannot continue.
                producer.abortTransaction();
                consumer.committed(consumer.assignment()).forEach(
                    (partition, position) ->
                        consumer.seek(partition, position == null ? 0 : position.offset()));
            }
        }
    }

    private static void consume(String group, String reset, int count, List<String> topics) {
        Map<String, String> rest = Map.of(
            "group.id", group,
            "group.instance.id", "reader",
            "auto.offset.reset", reset,
            "group.protocol", System.getenv("PROTOCOL"),
            "key.deserializer", STRINGS + "Deserializer",
            "value.deserializer", STRINGS + "Deserializer");
        Set<String> found = new HashSet<>();
        try (KafkaConsumer<String, String> consumer = new KafkaConsumer<>(config(rest))) {
            consumer.subscribe(topics);
            while (found.size() < count) {
                try {
                    for (ConsumerRecord<String, String> record :
                        consumer.poll(Duration.ofSeconds(1))) {
                        found.add(record.topic() + " " + record.value());
                    }
                } catch (OffsetOutOfRangeException error) {
                    found.add("out of range");
                }
            }
        }
        System.out.println(String.join("\n", found));
    }
}
