import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;

/** The program with Kafka's own client for the tests in {@code mod.rs}: an exactly-once loop. */
public class Transactions {
    private static final String STRINGS = "org.apache.kafka.common.serialization.String";

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        new Thread(Transactions::receive).start();
        Map<String, String> writes = Map.of(
            "transactional.id", "java",
            "key.serializer", STRINGS + "Serializer",
            "value.serializer", STRINGS + "Serializer");
        KafkaProducer<String, String> producer = new KafkaProducer<>(config(writes));
        producer.initTransactions();
        KafkaConsumer<String, String> consumer = subscribe("numbers", "java-once", Map.of(
            "enable.auto.commit", "false",
            "max.poll.records", "1"));
        while (true) {
            ConsumerRecords<String, String> records = consumer.poll(Duration.ofSeconds(1));
            if (records.isEmpty()) {
                continue;
            }
            String value = "java-" + records.iterator().next().value();
            producer.beginTransaction();
            try {
                producer.send(new ProducerRecord<>("java", value, value));
                producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                // Most takeovers then find an open transaction.
                Thread.sleep(50);
                producer.commitTransaction();
                System.out.println("sent " + value);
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

    private static void receive() {
        KafkaConsumer<String, String> consumer = subscribe("java", "java", Map.of());
        while (true) {
            consumer.poll(Duration.ofSeconds(1))
                .forEach(record -> System.out.println("got " + record.value()));
        }
    }

    private static KafkaConsumer<String, String> subscribe(
            String topic, String group, Map<String, String> rest) {
        Properties config = config(Map.of(
            "group.id", group,
            "isolation.level", "read_committed",
            "auto.offset.reset", "earliest",
            "key.deserializer", STRINGS + "Deserializer",
            "value.deserializer", STRINGS + "Deserializer"));
        config.putAll(rest);
        KafkaConsumer<String, String> consumer = new KafkaConsumer<>(config);
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    private static Properties config(Map<String, String> rest) {
        Properties config = new Properties();
        String login = "org.apache.kafka.common.security.plain.PlainLoginModule required "
            + "username=\"shop\" password=\"%s\";";
        config.put("bootstrap.servers", System.getenv("PROXY"));
        config.put("security.protocol", "SASL_SSL");
        config.put("ssl.truststore.type", "PEM");
        config.put("ssl.truststore.location", System.getenv("QUIPU_CA"));
        config.put("sasl.mechanism", "PLAIN");
        config.put("sasl.jaas.config", login.formatted(System.getenv("TOKEN")));
        config.putAll(rest);
        return config;
    }
}
