package io.quipu;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.quipu.QuipuException.DeliveryFailed;
import io.quipu.QuipuException.InvalidArgument;
import io.quipu.testing.Server;
import io.quipu.v1.DeleteTopicRequest;
import io.quipu.v1.LogServiceGrpc;
import io.quipu.v1.ProduceRequest;
import io.quipu.v1.TopicServiceGrpc;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import tools.jackson.databind.json.JsonMapper;

final class ProducerTest extends WithServer {
  record Order(String product, int count) {}

  @Test
  void recordsAreStoredOnceAndInOrderThroughASmallBuffer() {
    create();
    List<String> values = IntStream.range(0, 5_000).mapToObj(String::valueOf).toList();
    List<CompletableFuture<RecordMetadata>> sent = new ArrayList<>();
    try (Producer<String> producer = topic.producer(new Producer.Options().bufferBytes(50_000))) {
      for (String value : values) sent.add(producer.send("key", value));
    }
    for (int at = 0; at < sent.size(); at++) assertEquals(at, sent.get(at).resultNow().offset());
    assertEquals(values, stored());
  }

  @Test
  void keysGoWhereTheServerPutsThem() {
    client.createTopic(NewTopic.named(name).partitions(7));
    var request = ProduceRequest.newBuilder().setTopic(name);
    List<CompletableFuture<RecordMetadata>> sent = new ArrayList<>();
    for (int length = 0; length < 40; length++) {
      var record = ProducerRecord.of("ké€y-".repeat(8).substring(0, length), "");
      request.getBatchBuilder().addRecords(Records.encode(record, Codec.TEXT));
      sent.add(topic.sendAsync(record));
    }
    var placed = client.call(LogServiceGrpc.getProduceMethod(), request.build());
    for (int at = 0; at < sent.size(); at++) {
      assertEquals(placed.getPositions(at).getPartition(), sent.get(at).join().partition());
    }
  }

  @Test
  void oversizedRecordsFailAloneAndAreReportedOnce() {
    client.createTopic(NewTopic.named(name).setting("max.record.bytes", "2000"));
    try (Producer<String> producer = topic.producer()) {
      for (int at = 0; at < 100; at++) producer.send("k", at == 50 ? "x".repeat(5_000) : "small");
      DeliveryFailed failure = assertThrows(DeliveryFailed.class, producer::flush);
      assertEquals(1, failure.failedCount());
      assertEquals(5_000, failure.failed().getFirst().record().value().length);
      assertEquals("RECORD_TOO_LARGE", failure.failed().getFirst().error().reason());
      producer.flush();
    }
    assertEquals(99, stored().size());
    assertThrows(InvalidArgument.class, () -> topic.send("k", "x".repeat(40 << 20)));
  }

  @Test
  void closingTheClientDeliversAndReports() {
    create();
    Producer<String> producer = topic.producer();
    producer.send("k", "cup");
    var lost = producer.send(ProducerRecord.of("pot").withPartition(9));
    var single = topic.sendAsync(ProducerRecord.of("jar").withMessageId("jar"));
    assertEquals(1, assertThrows(DeliveryFailed.class, client::close).failedCount());
    assertInstanceOf(QuipuException.NotFound.class, lost.exceptionNow());
    assertEquals(0, single.join().partition());
    assertEquals(2, valuesOf(server.connect().topic(name, Codec.TEXT).reader().replay()).size());
    assertThrows(QuipuException.Closed.class, () -> producer.send("k", "late"));
    assertThrows(QuipuException.Closed.class, () -> topic.send("k", "late"));
  }

  @Test
  void callbacksMayBlockFlushAndWaitForOtherRecords() {
    create();
    CompletableFuture<Void> gate = new CompletableFuture<>();
    List<CompletableFuture<Void>> callbacks = new ArrayList<>();
    try (Producer<String> producer = topic.producer()) {
      Thread test = Thread.currentThread();
      Runnable callback =
          () -> {
            // A future that is done already runs its callback in the caller.
            if (Thread.currentThread() != test) gate.join();
            producer.send("k", "second").join();
            producer.flush();
          };
      for (int at = 0; at < 50; at++) callbacks.add(producer.send("k", "first").thenRun(callback));
      producer.flush();
      gate.complete(null);
      callbacks.forEach(CompletableFuture::join);
    }
    assertEquals(100, stored().size());
  }

  @Test
  void recordsFailWithoutACluster() {
    Client other;
    Producer<String> impatient;
    Producer<String> patient;
    try (Server lost = Server.start()) {
      other = Client.builder().servers(lost.address()).withoutTls().connect();
      other.createTopic(NewTopic.named(name));
      Topic<String> gone = other.topic(name, Codec.TEXT);
      impatient = gone.producer(new Producer.Options().deliveryTimeout(Duration.ofMillis(300)));
      patient = gone.producer();
    }
    impatient.send("k", "cup");
    assertTrue(assertThrows(DeliveryFailed.class, impatient::close).failedCount() > 0);
    var sent = patient.send("k", "pot");
    var pending = assertThrows(DeliveryFailed.class, () -> patient.flush(Duration.ofMillis(50)));
    assertEquals(1, pending.pendingCount());
    assertThrows(DeliveryFailed.class, () -> patient.close(Duration.ZERO));
    assertInstanceOf(QuipuException.Unavailable.class, sent.exceptionNow());
    other.close();
  }

  @Test
  void messageIdIsStoredOnce() {
    create();
    var record = ProducerRecord.of("alice", "cup").withMessageId("order-1");
    assertEquals(topic.send(record), topic.sendAsync(record).join());
    var other = ProducerRecord.of("alice", "pot").withMessageId("order-1");
    assertThrows(QuipuException.Conflict.class, () -> topic.send(other));
    try (Producer<String> producer = topic.producer()) {
      assertThrows(InvalidArgument.class, () -> producer.send(record));
    }
    assertEquals(List.of("cup"), stored());
  }

  @Test
  void appendsCheckTheirCondition() {
    create();
    var events = List.of(ProducerRecord.of("cart", "a"), ProducerRecord.of("cart", "b"));
    var places = List.of(new RecordMetadata(0, 0), new RecordMetadata(0, 1));
    assertEquals(places, topic.append(events, Condition.ifAbsent()));
    Class<QuipuException.ConditionFailed> failed = QuipuException.ConditionFailed.class;
    assertThrows(failed, () -> topic.append(events, Condition.ifAbsent()));
    Reader<String> history = topic.reader().key("cart").replay();
    assertEquals(List.of("a", "b"), valuesOf(history));
    Condition unchanged = Condition.unchangedSince(history.position());
    topic.send("other", "c");
    assertEquals(3, topic.append(events, unchanged).getFirst().offset());
    assertThrows(failed, () -> topic.append(events, unchanged));
  }

  @Test
  void recordThatIsSentAgainIsUnchanged() {
    create();
    Instant time = Instant.ofEpochMilli(1_700_000_000_001L);
    var first = ProducerRecord.<String>of("", null).withEventTime(time);
    first = first.withHeader("a", "1").withHeader("null", null).withHeader("a", "");
    topic.send(first);
    topic.send(ProducerRecord.of(""));
    for (var record : topic.reader().replay()) topic.send(ProducerRecord.from(record));
    var copies = topic.reader().start(Place.offset(2)).replay().stream().toList();
    assertArrayEquals(new byte[0], copies.get(0).key());
    assertNull(copies.get(0).value());
    assertEquals(first.headers(), copies.get(0).headers());
    assertEquals("", copies.get(0).header("a"));
    assertEquals(time, copies.get(0).eventTime());
    assertNull(copies.get(1).key());
    assertEquals("", copies.get(1).value());
    assertNull(copies.get(1).eventTime());
  }

  @Test
  void codecsConvertValuesAndReportBadOnes() {
    create();
    JsonMapper mapper = JsonMapper.shared();
    var json = Codec.of(mapper::writeValueAsBytes, bytes -> mapper.readValue(bytes, Order.class));
    Topic<Order> orders = client.topic(name, json);
    orders.send("alice", new Order("cup", 2));
    assertEquals(List.of(new Order("cup", 2)), valuesOf(orders.reader().replay()));
    client.topic(name, Codec.BYTES).send("bob", new byte[] {(byte) 0xff});
    assertTrue(assertThrows(QuipuException.class, this::stored).getMessage().contains("offset 1"));
  }

  @Test
  void sendingContinuesInATopicThatIsCreatedAgain() {
    create("old");
    Reader<String> before = topic.reader().replay();
    valuesOf(before);
    var delete = DeleteTopicRequest.newBuilder().setName(name).build();
    client.call(TopicServiceGrpc.getDeleteTopicMethod(), delete);
    create("new");
    assertEquals(List.of("new"), stored());
    var stale = topic.reader().position(before.position());
    assertThrows(QuipuException.StalePosition.class, stale::replay);
  }
}
