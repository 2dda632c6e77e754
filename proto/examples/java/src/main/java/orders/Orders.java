package orders;

import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.ByteString;
import io.grpc.Grpc;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import io.grpc.Metadata;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.StatusException;
import io.grpc.StatusRuntimeException;
import io.grpc.TlsChannelCredentials;
import io.grpc.stub.MetadataUtils;
import io.quipu.v1.*;
import java.nio.channels.ClosedChannelException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Scanner;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicBoolean;
import sun.misc.Signal;

/**
 * A producer without duplicates, and a member of a consumer group. See the README of the examples.
 */
public final class Orders {
    static final Set<Status.Code> TEMPORARY =
            Set.of(Status.Code.UNAVAILABLE, Status.Code.RESOURCE_EXHAUSTED,
                    Status.Code.DEADLINE_EXCEEDED);

    // If the node has ended a stream, `write` blocks until all responses are read. So the thread
    // that reads must not write. `read` also reports the error of a failed write.
    static final ExecutorService SENDER = Executors.newSingleThreadExecutor();

    static boolean isTemporary(Status status) {
        // If the connection breaks during a write, grpc-java reports UNKNOWN, not UNAVAILABLE.
        return TEMPORARY.contains(status.getCode())
                || status.getCause() instanceof ClosedChannelException;
    }

    static <T> T repeat(Callable<T> call) throws Exception {
        while (true) {
            try {
                return call.call();
            } catch (StatusException | StatusRuntimeException error) {
                if (!isTemporary(Status.fromThrowable(error))) throw error;
                System.err.println("trying again: " + error.getMessage());
                Thread.sleep(200);
            }
        }
    }

    static void produce(ManagedChannel channel) throws Exception {
        var transactions = TransactionServiceGrpc.newBlockingStub(channel);
        var writer = UUID.randomUUID().toString();
        var lines = new Scanner(System.in);
        for (long number = 0; lines.hasNextLine(); number++) {
            var parts = lines.nextLine().split(":", 2);
            var record = LogRecord.newBuilder()
                    .setKey(ByteString.copyFromUtf8(parts[0]))
                    .setValue(ByteString.copyFromUtf8(parts[1]));
            var records = ProduceRequest.newBuilder().setTopic("orders")
                    .setBatch(RecordBatch.newBuilder().addRecords(record));
            var request = WriteRequest.newBuilder()
                    .addRecords(records).setWriter(writer).setNumber(number).build();
            repeat(() -> transactions.withDeadlineAfter(15, SECONDS).write(request));
        }
    }

    static Void consume(
            ManagedChannel channel, ConsumeJoin.Builder join, double seconds, AtomicBoolean stop)
            throws Exception {
        var stream = LogServiceGrpc.newBlockingV2Stub(channel).consume();
        stream.write(ConsumeRequest.newBuilder().setJoin(join).build());
        for (ConsumeResponse response; (response = stream.read()) != null; ) {
            if (response.hasJoined()) join.setMemberId(response.getJoined().getMemberId());
            if (stop.get()) {
                SENDER.submit(() -> stream.write(ConsumeRequest.newBuilder()
                        .setLeave(ConsumeLeave.getDefaultInstance()).build()));
            } else if (response.hasData()) {
                var data = response.getData();
                for (var record : data.getRecordsList()) {
                    Thread.sleep((long) (seconds * 1000)); // The work.
                    System.out.print(join.getClientId() + " " + data.getPartition() + " "
                            + record.getOffset() + " " + record.getValue().toStringUtf8() + "\n");
                }
                var done = AssignmentCommit.newBuilder()
                        .setAssignmentId(data.getAssignmentId())
                        .setNextOffset(data.getNextOffset());
                SENDER.submit(() -> stream.write(ConsumeRequest.newBuilder()
                        .setCommit(ConsumeCommit.newBuilder().addOffsets(done)).build()));
            }
        }
        return null;
    }

    static ManagedChannelBuilder<?> channelTo(String target) throws Exception {
        var ca = System.getenv("QUIPU_CA");
        if (ca == null) return ManagedChannelBuilder.forTarget(target).usePlaintext();
        var tls = TlsChannelCredentials.newBuilder().trustManager(Path.of(ca).toFile()).build();
        var login = new Metadata();
        login.put(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER),
                "Bearer " + Files.readString(Path.of(System.getenv("QUIPU_TOKEN"))).strip());
        return Grpc.newChannelBuilder(target, tls)
                .intercept(MetadataUtils.newAttachHeadersInterceptor(login));
    }

    public static void main(String[] args) throws Exception {
        NameResolverRegistry.getDefaultRegistry().register(new NodeResolver());
        // With these pings, the client leaves a frozen node after 12 seconds. Java allows no
        // shorter interval. Without round_robin, the client would then connect to the frozen node
        // again, and wait for it.
        var channel = channelTo("quipu:///" + args[0])
                .keepAliveTime(10, SECONDS).keepAliveTimeout(2, SECONDS)
                .defaultLoadBalancingPolicy("round_robin").build();
        if (args[1].equals("produce")) {
            produce(channel);
            return;
        }
        var join = ConsumeJoin.newBuilder().setGroup(args[2]).setClientId(args[3]);
        var stop = new AtomicBoolean();
        Signal.handle(new Signal("TERM"), signal -> stop.set(true));
        try {
            repeat(() -> consume(channel, join, Double.parseDouble(args[4]), stop));
        } finally {
            SENDER.shutdownNow();
        }
    }
}
