package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.quipu.v1.AckRequest;
import io.quipu.v1.FailedRecord;
import io.quipu.v1.ListFailedRecordsRequest;
import io.quipu.v1.QueueServiceGrpc;
import io.quipu.v1.ReceiveRequest;
import java.io.IOException;
import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

final class WorkerTest extends WithServer {
  /** A short lease also shortens the last Receive, for which a stop waits. */
  private final Worker<String> worker =
      client.worker(name, Codec.TEXT).lease(Duration.ofSeconds(3));
  private final BlockingQueue<String> seen = new LinkedBlockingQueue<>();

  @Test
  void aBackgroundWorkerDoesNotStartWithoutItsQueue() {
    var error = assertThrows(QuipuException.NotFound.class, () -> worker.runAsync(_ -> {}));
    assertTrue(error.getMessage().contains("createQueue"), error.getMessage());
  }

  @Test
  void jobsAreRetriedPostponedAndRejected() throws InterruptedException {
    createQueue("fail", "later", "reject");
    CompletableFuture<Void> postponed = new CompletableFuture<>();
    Loop loop =
        worker.concurrency(3).runAsync(
            job -> {
              if (job.value().equals("reject")) throw new Reject("no such product");
              if (job.value().equals("fail") && job.attempt() == 1) throw new IOException("down");
              if (job.value().equals("later") && postponed.complete(null)) {
                throw new Retry(Duration.ofMillis(10));
              }
              seen.add(job.value() + " " + job.attempt());
            });
    assertEquals(Set.of("fail 2", "later 1"), Set.of(next(seen), next(seen)));
    loop.close();
    assertEquals(List.of("no such product"), deadLetters());
  }

  @Test
  void jobOutlastsItsLeaseAndAStop() throws InterruptedException {
    createQueue("slow", "unstarted");
    worker.run(
        job -> {
          client.stop();
          Thread.sleep(3_500);
          seen.add(job.value() + " " + job.attempt());
          seen.add(available().toString());
        });
    assertEquals(List.of("slow 1", "[unstarted]"), List.copyOf(seen));
    assertEquals(List.of(), available());
  }

  @Test
  void hungHandlerIsInterruptedAndFreesItsPlace() throws InterruptedException {
    create("hang", "next");
    client.createQueue(NewQueue.named(name).topics(name).maxAttempts(1));
    CompletableFuture<Void> gate = new CompletableFuture<>();
    Loop loop =
        client.worker(name, Codec.TEXT).processingTimeout(Duration.ofSeconds(2)).runAsync(
            job -> {
              if (job.value().equals("hang")) gate.join();
              seen.add(job.value() + " " + Thread.interrupted());
            });
    assertEquals("next false", next(seen));
    loop.close();
    gate.complete(null);
    assertEquals("hang true", next(seen));
    assertTrue(deadLetters().getFirst().contains("processingTimeout"));
  }

  @Test
  void handlerIsInterruptedWhenItsLeaseIsLost() {
    createQueue("stolen");
    worker.run(
        job -> {
          client.stop();
          var ack = AckRequest.newBuilder().addReceipts(job.receipt()).build();
          client.call(QueueServiceGrpc.getAckMethod(), ack);
          assertThrows(InterruptedException.class, () -> Thread.sleep(60_000));
          seen.add("interrupted");
        });
    assertFalse(seen.isEmpty());
  }

  @Test
  void manyShortJobsRunOnceAcrossAStop() throws InterruptedException {
    createQueue();
    try (Producer<String> producer = topic.producer()) {
      for (int at = 0; at < 2_000; at++) producer.send(ProducerRecord.of("" + at));
    }
    topic.send(ProducerRecord.of("late").withDelay(Duration.ofHours(1)));
    Set<String> done = new HashSet<>();
    for (int count : List.of(500, 2_000)) {
      Worker<String> quick = client.worker(name, Codec.TEXT).concurrency(8);
      Loop loop = quick.runAsync(job -> seen.add(job.value()));
      while (done.size() < count) assertTrue(done.add(next(seen)));
      loop.close();
    }
    assertEquals(List.of(), List.copyOf(seen));
    assertFalse(done.contains("late"));
  }

  @Test
  void missingQueueEndsTheWorker() {
    assertThrows(QuipuException.NotFound.class, () -> worker.run(_ -> {}));
  }

  private void createQueue(String... values) {
    create(values);
    client.createQueue(NewQueue.named(name).topics(name));
  }

  /** Leases the jobs that no worker has. */
  private List<String> available() {
    var request = ReceiveRequest.newBuilder().setGroup(name).setMaxRecords(10).setWaitMs(200);
    var response = client.call(QueueServiceGrpc.getReceiveMethod(), request.build());
    var jobs = response.getDeliveriesList().stream();
    return jobs.map(it -> it.getRecord().getValue().toStringUtf8()).toList();
  }

  private List<String> deadLetters() {
    var request = ListFailedRecordsRequest.newBuilder();
    request.getFilterBuilder().setGroup(name);
    var response = client.call(QueueServiceGrpc.getListFailedRecordsMethod(), request.build());
    return response.getRecordsList().stream().map(FailedRecord::getError).toList();
  }
}
