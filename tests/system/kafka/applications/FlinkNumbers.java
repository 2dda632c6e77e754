import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.Optional;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * Writes numbers to the topic `numbers` with Flink, and continues at the last checkpoint:
 * `FlinkNumbers SERVERS DIRECTORY COUNT END`.
 */
public class FlinkNumbers {
    enum End {
        /**
         * The process is killed after a checkpoint. The next process must commit its transactions.
         */
        BEFORE_COMMIT,
        /**
         * The process is killed between checkpoints. The next process must abort its transactions.
         */
        BEFORE_CHECKPOINT,
        /** The process writes all remaining numbers. */
        FINISH
    }

    /** Slows the numbers down, and kills the process. */
    static class Killer implements MapFunction<Long, String>, CheckpointedFunction {
        private final End end;
        private int records;
        private boolean isDue;
        private int recordsSinceDue;

        Killer(End end) {
            this.end = end;
        }

        @Override
        public String map(Long number) throws Exception {
            records++;
            Thread.sleep(end == End.FINISH ? 1 : 10);
            if (isDue && end == End.BEFORE_COMMIT) {
                // The checkpoint completes meanwhile. This thread would commit its transaction.
                Thread.sleep(5000);
                kill();
            }
            if (isDue && end == End.BEFORE_CHECKPOINT && ++recordsSinceDue == 30) {
                kill();
            }
            return number.toString();
        }

        @Override
        public void snapshotState(FunctionSnapshotContext context) {
            isDue = records >= 300;
        }

        @Override
        public void initializeState(FunctionInitializationContext context) {}

        private static void kill() throws Exception {
            new ProcessBuilder("sh", "-c", "kill -9 $PPID").start().waitFor();
        }
    }

    static Optional<Path> lastCheckpoint(Path directory) throws IOException {
        try (var files = Files.walk(Files.createDirectories(directory))) {
            return files.filter(file -> file.endsWith("_metadata")).map(Path::getParent)
                    .max(Comparator.comparing(
                            path -> Long.valueOf(path.toString().replaceAll(".*chk-", ""))));
        }
    }

    public static void main(String[] arguments) throws Exception {
        Path checkpoints = Path.of(arguments[1], "checkpoints");
        Configuration config = new Configuration();
        config.setString("io.tmp.dirs", arguments[1]);
        config.setString("rest.bind-address", "127.0.0.1");
        config.setString("jobmanager.bind-host", "127.0.0.1");
        config.setString("taskmanager.bind-host", "127.0.0.1");
        config.setString("execution.checkpointing.interval", "1s");
        config.setString("execution.checkpointing.dir", checkpoints.toUri().toString());
        config.setString("execution.checkpointing.externalized-checkpoint-retention",
                "RETAIN_ON_CANCELLATION");
        // A restart would hide an error of the server.
        config.setString("restart-strategy.type", "none");
        lastCheckpoint(checkpoints)
                .ifPresent(path -> config.setString(
                        "execution.state-recovery.path", path.toUri().toString()));
        KafkaSink<String> sink = KafkaSink.<String>builder()
                .setBootstrapServers(arguments[0])
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("numbers")
                .setRecordSerializer(KafkaRecordSerializationSchema.builder().setTopic("numbers")
                        .setValueSerializationSchema(new SimpleStringSchema()).build())
                .build();
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, config);
        flink.fromSequence(1, Long.parseLong(arguments[2])).uid("source")
                .map(new Killer(End.valueOf(arguments[3]))).uid("killer")
                .sinkTo(sink).uid("sink");
        flink.execute();
    }
}
