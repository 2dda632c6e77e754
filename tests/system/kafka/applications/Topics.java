import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.TopicExistsException;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Creates a topic, or prints its committed values: `Topics SERVERS create|print TOPIC`. */
public class Topics {
    static final Map<String, String> COMPACTED =
            Map.of("cleanup.policy", "compact", "max.compaction.lag.ms", "1");

    static void create(String servers, String topic, int partitions, Map<String, String> config)
            throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", servers))) {
            admin.createTopics(List.of(new NewTopic(topic, partitions, (short) 3).configs(config)))
                    .all().get();
        } catch (ExecutionException error) {
            // The client repeats the request if a killed node does not answer it.
            if (!(error.getCause() instanceof TopicExistsException)) {
                throw error;
            }
        }
    }

    /** Returns the committed records of all partitions. */
    static List<ConsumerRecord<String, String>> read(String servers, String topic) {
        Map<String, Object> config = Map.of(
                "bootstrap.servers", servers,
                "isolation.level", "read_committed",
                "auto.offset.reset", "none");
        try (var consumer =
                new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            var partitions = consumer.partitionsFor(topic).stream()
                    .map(partition -> new TopicPartition(topic, partition.partition())).toList();
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var ends = consumer.endOffsets(partitions);
            var records = new ArrayList<ConsumerRecord<String, String>>();
            while (partitions.stream()
                    .anyMatch(partition -> consumer.position(partition) < ends.get(partition))) {
                consumer.poll(Duration.ofMillis(100)).forEach(records::add);
            }
            return records;
        }
    }

    public static void main(String[] arguments) throws Exception {
        if (arguments[1].equals("create")) {
            create(arguments[0], arguments[2], 3, Map.of());
        } else {
            read(arguments[0], arguments[2]).forEach(record -> System.out.println(record.value()));
        }
    }
}
