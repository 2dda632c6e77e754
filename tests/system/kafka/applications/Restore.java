import java.util.Map;
import java.util.Properties;
import java.util.TreeMap;
import java.util.concurrent.atomic.AtomicLong;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StoreQueryParameters;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.errors.InvalidStateStoreException;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.processor.StateRestoreListener;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.QueryableStoreTypes;

/**
 * Counts records with Kafka Streams, and restores the counts from the changelog:
 * `Restore SERVERS DIRECTORY`.
 */
public class Restore implements StateRestoreListener {
    static final int KEYS = 100;
    static final int ROUNDS = 300;

    private final AtomicLong restored = new AtomicLong();

    @Override
    public void onRestoreStart(TopicPartition partition, String store, long start, long end) {}

    @Override
    public void onBatchRestored(TopicPartition partition, String store, long end, long records) {
        restored.addAndGet(records);
    }

    @Override
    public void onRestoreEnd(TopicPartition partition, String store, long records) {}

    /**
     * Runs Streams in an empty directory until all records are counted. Returns the number of
     * restored records.
     */
    static long count(String servers, String directory) throws Exception {
        Properties config = new Properties();
        config.put(StreamsConfig.APPLICATION_ID_CONFIG, "restore");
        config.put(StreamsConfig.BOOTSTRAP_SERVERS_CONFIG, servers);
        config.put(StreamsConfig.STATE_DIR_CONFIG, directory);
        config.put(StreamsConfig.PROCESSING_GUARANTEE_CONFIG, StreamsConfig.EXACTLY_ONCE_V2);
        // The changelog gets each count, not only the last one of an interval.
        config.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, 0);
        config.put(StreamsConfig.consumerPrefix("session.timeout.ms"), 6000);
        config.put(StreamsConfig.consumerPrefix("heartbeat.interval.ms"), 1000);
        config.put(StreamsConfig.DEFAULT_KEY_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
        config.put(StreamsConfig.DEFAULT_VALUE_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream("updates").groupByKey().count(
                Materialized.<String, Long, KeyValueStore<Bytes, byte[]>>as("counts")
                        .withLoggingEnabled(Topics.COMPACTED));
        Restore listener = new Restore();
        try (KafkaStreams streams = new KafkaStreams(builder.build(), config)) {
            streams.setGlobalStateRestoreListener(listener);
            streams.start();
            Map<String, Long> counts = Map.of();
            while (counts.size() < KEYS
                    || counts.values().stream().anyMatch(count -> count != ROUNDS)) {
                Thread.sleep(100);
                counts = counts(streams);
                if (streams.state().hasStartedOrFinishedShuttingDown()
                        || counts.values().stream().anyMatch(count -> count > ROUNDS)) {
                    throw new AssertionError(streams.state() + " with " + counts);
                }
            }
        }
        return listener.restored.get();
    }

    /** Returns the content of the store, or nothing while the store is not available. */
    static Map<String, Long> counts(KafkaStreams streams) {
        var query = StoreQueryParameters.fromNameAndType(
                "counts", QueryableStoreTypes.<String, Long>keyValueStore());
        try (var entries = streams.store(query).all()) {
            Map<String, Long> counts = new TreeMap<>();
            entries.forEachRemaining(entry -> counts.put(entry.key, entry.value));
            return counts;
        } catch (InvalidStateStoreException error) {
            return Map.of();
        }
    }

    static void produce(String servers) {
        Map<String, Object> config = Map.of("bootstrap.servers", servers);
        try (var producer =
                new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            for (int round = 0; round < ROUNDS; round++) {
                for (int key = 0; key < KEYS; key++) {
                    producer.send(new ProducerRecord<>("updates", "key " + key, "1"));
                }
                producer.flush();
            }
        }
    }

    public static void main(String[] arguments) throws Exception {
        String servers = arguments[0];
        Topics.create(servers, "updates", 1, Map.of());
        new Thread(() -> produce(servers)).start();
        count(servers, arguments[1] + "/first");
        // Each replica compacts on its own. The counts must be right before it has finished, too.
        long restored = 0;
        for (int run = 1; run <= 10; run++) {
            restored = count(servers, arguments[1] + "/" + run);
            System.out.println(
                    "restored " + restored + " records after " + KEYS * ROUNDS + " updates");
            if (restored >= KEYS && restored <= 2 * KEYS) {
                return;
            }
        }
        throw new AssertionError("the store was restored from " + restored + " records");
    }
}
