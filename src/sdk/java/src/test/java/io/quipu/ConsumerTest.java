package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.quipu.v1.DeleteRecordsRequest;
import io.quipu.v1.TopicServiceGrpc;
import java.io.IOException;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

final class ConsumerTest extends WithServer {
  private final BlockingQueue<Object> seen = new LinkedBlockingQueue<>();

  @Test
  void failedRecordIsRepeatedAndOneAtAStopIsNot() throws InterruptedException {
    create("a", "b", "c");
    Handler<ConsumerRecord<String>, IOException> failing =
        record -> {
          if (record.value().equals("b")) throw new IOException("the database is down");
        };
    assertThrows(IOException.class, () -> topic.consumer(name).run(failing));
    topic.consumer(name).run(record -> note(record, Thread.currentThread()::interrupt));
    assertTrue(Thread.interrupted());
    topic.consumer(name).run(record -> note(record, client::stop));
    assertEquals(List.of("b", "c"), List.copyOf(seen));
  }

  @Test
  void backgroundLoopReportsGapsAndEndsWithItsClient() throws InterruptedException {
    create("a", "b");
    client.createGroup(NewGroup.named(name).topics(name));
    var delete = DeleteRecordsRequest.newBuilder().setName(name).setBeforeOffset(1).build();
    client.call(TopicServiceGrpc.getDeleteRecordsMethod(), delete);
    Consumer<String> consumer = topic.consumer(name).onGap(seen::add);
    Loop loop = consumer.runBatchesAsync(batch -> seen.add(batch.getFirst().value()));
    assertEquals(new Gap(name, 0, 0, 1, false, false), next(seen));
    assertEquals("b", next(seen));
    client.close();
    loop.done().join();
  }

  @Test
  void backgroundLoopReportsItsFailure() {
    Consumer<String> consumer = topic.consumer(name);
    assertThrows(QuipuException.NotFound.class, () -> consumer.runAsync(seen::add));
    client.createTopic(NewTopic.named(name));
    topic.send("key", "value");
    Loop loop = consumer.runAsync(_ -> client.topic("missing", Codec.TEXT).send("key", "value"));
    assertInstanceOf(QuipuException.NotFound.class, loop.done().handle((_, e) -> e).join());
    assertThrows(QuipuException.NotFound.class, loop::close);
  }

  private void note(ConsumerRecord<String> record, Runnable stop) {
    seen.add(record.value());
    stop.run();
  }
}
