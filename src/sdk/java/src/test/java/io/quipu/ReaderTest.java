package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.IntFunction;
import org.junit.jupiter.api.Test;

final class ReaderTest extends WithServer {
  @Test
  void replaySelectsByOffsetTimeAndKey() throws InterruptedException {
    create("a", "b");
    Instant between = topic.reader().replay().stream().toList().getLast().time().plusMillis(1);
    while (!Instant.now().isAfter(between.plusMillis(20))) Thread.sleep(10);
    topic.send("key", "c");
    var middle = topic.reader().start(Place.offset(1)).end(Place.offset(2)).partitions(0);
    assertEquals(List.of("b"), valuesOf(middle.replay()));
    assertEquals(List.of("c"), valuesOf(topic.reader().start(Place.time(between)).replay()));
    assertEquals(List.of("a", "b"), valuesOf(topic.reader().end(Place.time(between)).replay()));
    assertEquals(List.of("c"), valuesOf(topic.reader().key("key").replay()));
  }

  @Test
  void positionAndSecondLoopContinueAfterTheLastRecord() {
    create();
    try (Producer<String> producer = topic.producer()) {
      for (String value : List.of("a", "b", "c")) producer.send("key", value);
    }
    Reader<String> reader = topic.reader().replay();
    var records = reader.iterator();
    assertEquals("a", records.next().value());
    assertTrue(records.hasNext());
    assertEquals(List.of("b", "c"), valuesOf(topic.reader().position(reader.position()).replay()));
    assertEquals(List.of("b", "c"), valuesOf(reader));
    assertTrue(reader.position().startsWith("0:3@"));
  }

  @Test
  void followBeginsAtItsCallAndEndsAtAClose() {
    create("old");
    Reader<String> reader = topic.reader().follow();
    topic.send("key", "new");
    var records = reader.iterator();
    assertEquals("new", records.next().value());
    var waiting = CompletableFuture.supplyAsync(records::hasNext);
    reader.close();
    assertFalse(waiting.join());
  }

  @Test
  void batchesSayWhenTheReaderHasCaughtUp() {
    create();
    try (Reader<String> reader = topic.reader().position("").follow()) {
      var batches = reader.batches().iterator();
      assertEquals(new Reader.Batch<>(List.of(), reader.position(), true), batches.next());
      topic.send("key", "a");
      Reader.Batch<String> batch = batches.next();
      assertEquals("a", batch.records().getFirst().value());
      assertTrue(batch.isCaughtUp() && batch.position().startsWith("0:1@"));
    }
  }

  @Test
  void batchesOfAKeyCatchUpAfterRecordsOfOtherKeys() {
    client.createTopic(NewTopic.named(name).partitions(3));
    for (String key : List.of("alice", "erin", "noah")) topic.send(key, key);
    try (Reader<String> reader = topic.reader().key("alice").replay()) {
      List<Reader.Batch<String>> batches = new ArrayList<>();
      reader.batches().forEach(batches::add);
      assertEquals(1, batches.stream().mapToInt(it -> it.records().size()).sum());
      assertTrue(batches.getLast().isCaughtUp());
      assertEquals(reader.position(), batches.getLast().position());
    }
  }

  @Test
  void latestRecordOfAKeyHasThePositionForAnAppend() {
    client.createTopic(NewTopic.named(name).partitions(3));
    Reader.Builder<String> alice = topic.reader().key("alice").inKeyPartition();
    Latest<String> absent = alice.latest();
    assertTrue(absent.record().isEmpty());
    var cup = List.of(ProducerRecord.of("alice", "cup"));
    topic.append(cup, Condition.unchangedSince(absent.position()));
    assertEquals("cup", topic.latest("alice").record().orElseThrow().value());
    Reader<String> history = alice.replay();
    assertEquals(List.of("cup"), valuesOf(history));
    assertTrue(history.position().startsWith("0:1@"));
    assertThrows(QuipuException.InvalidArgument.class, alice.partitions(0)::latest);
  }

  @Test
  void timeCanNameItsClock() {
    create();
    IntFunction<Instant> ago = hours -> Instant.now().minus(Duration.ofHours(hours));
    for (int hours : List.of(9, 5, 1)) {
      topic.send(ProducerRecord.of("" + hours).withEventTime(ago.apply(hours)));
    }
    var between = topic.reader().start(Place.eventTime(ago.apply(6)));
    assertEquals(List.of("5"), valuesOf(between.end(Place.eventTime(ago.apply(2))).replay()));
    var stored = topic.reader().start(Place.appendTime(ago.apply(6)));
    assertEquals(List.of("9", "5", "1"), valuesOf(stored.replay()));
  }

  @Test
  void stoppedReplayDoesNotLookComplete() {
    create("a", "b");
    var replayed = topic.reader().replay().iterator();
    var followed = topic.reader().follow().iterator();
    replayed.next();
    client.stop();
    assertThrows(QuipuException.Closed.class, replayed::hasNext);
    assertFalse(followed.hasNext());
  }
}
