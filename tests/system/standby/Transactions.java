import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;

/** The program with Kafka's own client for the test in {@code mod.rs}. It uses transactions. */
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
        for (int number = 0; ; number++) {
            String value = "java-" + number;
            producer.beginTransaction();
            try {
                producer.send(new ProducerRecord<>("java", value, value));
                // Most takeovers then find an open transaction.
                producer.flush();
                Thread.sleep(50);
                producer.commitTransaction();
                System.out.println("sent " + value);
            } catch (KafkaException error) {
                System.err.println("aborting: " + error);
                // This fails if the producer cannot continue.
                producer.abortTransaction();
            }
        }
    }

    private static void receive() {
        Map<String, String> reads = Map.of(
            "group.id", "java",
            "isolation.level", "read_committed",
            "auto.offset.reset", "earliest",
            "key.deserializer", STRINGS + "Deserializer",
            "value.deserializer", STRINGS + "Deserializer");
        KafkaConsumer<String, String> consumer = new KafkaConsumer<>(config(reads));
        consumer.subscribe(List.of("java"));
        while (true) {
            consumer.poll(Duration.ofSeconds(1))
                .forEach(record -> System.out.println("got " + record.value()));
        }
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
