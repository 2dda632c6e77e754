package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Instant;
import java.util.List;
import java.util.concurrent.CompletableFuture;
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
