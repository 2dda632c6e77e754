package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.quipu.QuipuException.InvalidArgument;
import io.quipu.v1.ConsumeRequest;
import io.quipu.v1.LogServiceGrpc;
import java.time.Duration;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

final class ClientTest extends WithServer {
  @Test
  void existingObjectsAreAcceptedOnlyOnRequestAndIfTheyFit() {
    create();
    assertThrows(QuipuException.AlreadyExists.class, this::create);
    client.createTopic(NewTopic.named(name).existOk());
    client.createQueue(NewQueue.named(name).topics(name));
    client.createQueue(NewQueue.named(name).topics(name).existOk());
    List<Executable> conflicts =
        List.of(
            () -> client.createQueue(NewQueue.named(name).topics(name).keyed().existOk()),
            () -> client.createQueue(NewQueue.named(name).topics(name, "other*").existOk()),
            () -> topic.consumer(name).run(_ -> {}));
    for (Executable call : conflicts) assertThrows(QuipuException.Conflict.class, call);
  }

  @Test
  void missingTopicIsNamedInEachCall() {
    List<Executable> calls =
        List.of(() -> topic.send("k", "v"), topic::producer, this::stored, topic.reader()::follow);
    for (Executable call : calls) {
      assertEquals("UNKNOWN_TOPIC", assertThrows(QuipuException.NotFound.class, call).reason());
    }
    assertTrue(topic.sendAsync("k", "v").isCompletedExceptionally());
  }

  @Test
  void badArgumentsAreRefused() {
    ConsumeRequest streamed = ConsumeRequest.getDefaultInstance();
    List<Executable> calls =
        List.of(
            () -> Client.connect("http://log-1"),
            () -> Client.connect("log-1:70000"),
            () -> Client.builder().timeout(Duration.ZERO),
            () -> client.createTopic(NewTopic.named("a b")),
            () -> NewTopic.named(name).partitions(0),
            () -> ProducerRecord.of("v").withPartition(-1),
            () -> ProducerRecord.of("v").withMessageId(""),
            () -> ProducerRecord.of("v").withDelay(Duration.ofSeconds(-1)),
            () -> new Producer.Options().deliveryTimeout(Duration.ofMinutes(5)),
            () -> topic.append(List.of(), Condition.ifAbsent()),
            () -> topic.reader().start(Place.EARLIEST).position("").replay(),
            () -> topic.reader().end(Place.LATEST).follow(),
            () -> Place.offset(-1),
            () -> topic.consumer(name).maxRecords(501),
            () -> topic.consumer(name).maxWait(Duration.ofHours(1)).runBatches(_ -> {}),
            () -> client.worker(name, Codec.TEXT).concurrency(0),
            () -> client.call(LogServiceGrpc.getConsumeMethod(), streamed));
    for (Executable call : calls) assertThrows(InvalidArgument.class, call);
    var secret = assertThrows(InvalidArgument.class, () -> Client.connect("shop:secret@log-1"));
    assertFalse(secret.getMessage().contains("shop"));
  }

  @Test
  void channelCarriesTheStreamsOfGeneratedStubs() throws Exception {
    create("cup");
    var call = LogServiceGrpc.newBlockingV2Stub(client.channel()).consume();
    ConsumeRequest.Builder request = ConsumeRequest.newBuilder();
    request.getAssignBuilder().setTopic(name).setStart(Place.EARLIEST.spec);
    call.write(request.build());
    assertTrue(call.read().hasAssigned());
    assertEquals("cup", call.read().getData().getRecords(0).getValue().toStringUtf8());
    call.cancel("the test is over", null);
  }

  @Test
  void interruptedCallKeepsTheFlag() {
    Thread.currentThread().interrupt();
    assertThrows(QuipuException.Interrupted.class, this::create);
    assertTrue(Thread.interrupted());
    create();
  }
}
