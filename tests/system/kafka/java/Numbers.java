import java.util.List;
import java.util.Map;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.connector.Task;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.source.SourceConnector;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.source.SourceTask;

/**
 * A connector for Kafka Connect that stores the numbers from 0 on, and continues at its last one.
 */
public class Numbers extends SourceConnector {
    private static final Map<String, String> PARTITION = Map.of("source", "numbers");
    private Map<String, String> config;

    public void start(Map<String, String> config) { this.config = config; }
    public Class<? extends Task> taskClass() { return Counter.class; }
    public List<Map<String, String>> taskConfigs(int tasks) { return List.of(config); }
    public void stop() {}
    public ConfigDef config() { return new ConfigDef(); }
    public String version() { return "1"; }

    /** Stores a number every 20 ms. */
    public static class Counter extends SourceTask {
        private String topic;
        private long next;

        public void start(Map<String, String> config) {
            topic = config.get("topic");
            Map<String, Object> last = context.offsetStorageReader().offset(PARTITION);
            next = last == null ? 0 : (Long) last.get("number") + 1;
        }

        public List<SourceRecord> poll() throws InterruptedException {
            Thread.sleep(20);
            String number = Long.toString(next);
            Map<String, Long> position = Map.of("number", next++);
            return List.of(
                    new SourceRecord(PARTITION, position, topic, Schema.STRING_SCHEMA, number));
        }

        public void stop() {}
        public String version() { return "1"; }
    }
}
