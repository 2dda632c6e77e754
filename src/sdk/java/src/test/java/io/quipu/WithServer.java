package io.quipu;

import static org.junit.jupiter.api.Assertions.assertNotNull;

import io.quipu.testing.Server;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;

/** Gives each test a client of a real node, and a name for its topic, group or queue. */
abstract class WithServer {
  static Server server;

  final Client client = Client.builder().servers(server.address()).withoutTls().connect();
  final String name = "test-" + UUID.randomUUID();
  final Topic<String> topic = client.topic(name, Codec.TEXT);

  @BeforeAll
  static void startServer() {
    server = Server.start();
  }

  @AfterAll
  static void stopServer() {
    server.close();
  }

  @AfterEach
  void closeClient() {
    client.close();
  }

  /** Creates the topic with one partition and some records. */
  void create(String... values) {
    client.createTopic(NewTopic.named(name).partitions(1));
    for (String value : values) topic.send(ProducerRecord.of(value));
  }

  List<String> stored() {
    return valuesOf(topic.reader().replay());
  }

  static <T> List<T> valuesOf(Reader<T> reader) {
    try (reader) {
      return reader.stream().map(ConsumerRecord::value).toList();
    }
  }

  static <T> T next(BlockingQueue<T> events) throws InterruptedException {
    T event = events.poll(60, TimeUnit.SECONDS);
    assertNotNull(event, "nothing has happened");
    return event;
  }
}
