package io.quipu;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.BooleanSupplier;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

/**
 * Replays {@code proto/transcripts}. The whole library runs unchanged, from its public API down to
 * its gRPC channels. This class plays the application.
 */
final class TranscriptsTest {
  private static final Path FOLDER = Path.of(System.getProperty("protos"), "transcripts");
  private static final Set<String> LACKING =
      Set.of("manual", "callbacks", "revoke_at_stop", "transform");

  private final VirtualClock clock = new VirtualClock();
  private final ScriptedNode node = new ScriptedNode(clock);
  private final Object handOver = new Object();
  private volatile Client client;
  private volatile int token;
  private int maxRecords;
  private Duration maxWait;
  private Duration processingTimeout;
  private volatile Held held;
  private boolean isClaimed;
  private volatile boolean fails;
  private volatile boolean hasEnded;
  private volatile Throwable error;

  private record Held(List<ConsumerRecord<String>> records, Gap gap) {}

  /** Ends a loop without finishing its delivery. */
  private static final class Failure extends RuntimeException {}

  static List<String> files() throws IOException {
    try (Stream<Path> all = Files.list(FOLDER)) {
      var names = all.map(it -> it.getFileName().toString());
      return names.filter(it -> it.endsWith(".json")).sorted().toList();
    }
  }

  @ParameterizedTest
  @MethodSource("files")
  void theMemberFollowsTheTranscript(String file) {
    replay(file, JsonMapper.shared().readTree(FOLDER.resolve(file)));
  }

  @Test
  void stopJustAfterABrokenStreamStillCommits() {
    String transcript =
        """
        {"about": "A member rejoins to commit.", "steps": [
          {"do": "assign", "partition": 0},
          {"do": "append", "partition": 0, "records": [0, 1, 2]},
          {"do": "take", "records": {"0": [0, 1]}},
          {"do": "end"},
          {"do": "stop", "within_ms": 1000},
          {"do": "expect_committed", "offsets": {"0": 2}},
          {"do": "expect_left"}
        ]}
        """;
    replay("the transcript", JsonMapper.shared().readTree(transcript));
  }

  private void replay(String name, JsonNode json) {
    Fields transcript = new Fields(json);
    List<String> needs = transcript.get("needs").valueStream().map(JsonNode::asString).toList();
    for (String need : needs) assertTrue(LACKING.contains(need) || need.equals("read_ahead"), need);
    assumeTrue(needs.stream().noneMatch(LACKING::contains), name + " needs " + needs);
    configure(new Fields(transcript.get("options")));
    Login login = new Login("", "", () -> "quipu_" + token, "", "");
    Settings settings = new Settings(List.of("node:1"), 30_000, login, clock, _ -> node.dial());
    clock.start(() -> client = new Client(settings));
    clock.settle();
    startLoop();
    for (JsonNode step : transcript.get("steps")) {
      try {
        play(new Fields(step));
        node.checkRules();
      } catch (AssertionError e) {
        throw new AssertionError(name + " at " + step + ": " + e.getMessage(), e);
      }
    }
    assertNotNull(transcript.text("about", null));
    transcript.checkAllRead();
    assertTrue(held == null || isClaimed, () -> name + ": no step has claimed " + held);
    assertNull(error, name);
    client.stop();
    leaveLoop(40_000);
    clock.start(client::close);
    clock.settle();
    node.checkRules();
  }

  private void configure(Fields options) {
    assertEquals("auto", options.text("commits", "auto"));
    assertFalse(options.get("callbacks").asBoolean(false));
    maxRecords = options.number("max_records", 0);
    maxWait = Duration.ofMillis(options.number("max_wait_ms", 0));
    processingTimeout = Duration.ofMillis(options.number("processing_timeout_ms", 60_000));
    options.checkAllRead();
  }

  private void play(Fields step) {
    String kind = step.text("do", "");
    switch (kind) {
      case "take" -> take(step);
      case "notice" -> {
        assertEquals("gap", step.text("kind", ""));
        int partition = step.number("partition");
        int from = step.number("from");
        Gap gap = new Gap("orders", partition, from, step.number("to"), false, false);
        assertEquals(gap, claim(limitOf(step)).gap);
      }
      case "error" -> {
        ask(limitOf(step));
        String reason = assertInstanceOf(QuipuException.class, error).reason();
        assertEquals(step.text("reason", ""), reason);
        error = null;
      }
      case "idle" -> assertFalse(ask(step.number("ms")), () -> "received " + held + ", " + error);
      case "stop" -> {
        assertEquals(0, step.get("revoked").size());
        client.stop();
        ask(limitOf(step));
        assertTrue(hasEnded && held == null, () -> "the loop continues with " + held);
      }
      case "fail" -> leaveLoop(limitOf(step));
      case "retry" -> {
        leaveLoop(limitOf(step));
        maxRecords = step.number("max_records", maxRecords);
        startLoop();
      }
      case "renew_token" -> token++;
      case "wait" -> runUntil(() -> false, step.number("ms"));
      default -> assertTrue(node.play(kind, step), "unknown step");
    }
    step.checkAllRead();
    clock.settle();
  }

  private void take(Fields step) {
    Map<String, List<Long>> expected = new HashMap<>();
    for (var it : step.get("records").properties()) {
      expected.put(it.getKey(), Fields.offsetsOf(it.getValue()));
    }
    int deliveries = maxRecords > 0 ? 1 : expected.values().stream().mapToInt(List::size).sum();
    Map<String, List<Long>> found = new HashMap<>();
    for (int count = 0; count < deliveries; count++) {
      Held delivery = claim(limitOf(step));
      assertNull(delivery.gap);
      for (ConsumerRecord<String> record : delivery.records) {
        assertEquals("" + record.offset(), record.value());
        found.computeIfAbsent("" + record.partition(), _ -> new ArrayList<>()).add(record.offset());
      }
    }
    assertEquals(expected, found);
  }

  private static int limitOf(Fields step) {
    return step.number("within_ms", 40_000);
  }

  private Held claim(int ms) {
    ask(ms);
    assertNotNull(held, () -> "received no delivery, and the error " + error);
    isClaimed = true;
    return held;
  }

  /** Returns true if the loop has received a delivery, or has ended. */
  private boolean ask(int ms) {
    if (held != null && isClaimed) {
      if (held.gap != null) node.noteProcessed(held.gap.partition(), held.gap.toOffset() - 1);
      held.records.forEach(record -> node.noteProcessed(record.partition(), record.offset()));
      release();
    }
    return runUntil(() -> held != null || hasEnded, ms);
  }

  private void leaveLoop(int ms) {
    assertTrue(held == null || isClaimed, () -> "no step has claimed " + held);
    fails = true;
    release();
    assertTrue(runUntil(() -> hasEnded, ms), "the loop has not ended");
  }

  private void release() {
    held = null;
    isClaimed = false;
    clock.signal(handOver);
  }

  private boolean runUntil(BooleanSupplier isDone, int ms) {
    clock.settle();
    for (int passed = 0; passed < ms && !isDone.getAsBoolean(); passed += 50) {
      clock.advance(Math.min(50, ms - passed));
      node.tick();
      clock.settle();
    }
    return isDone.getAsBoolean();
  }

  private void startLoop() {
    fails = false;
    hasEnded = false;
    Consumer<String> consumer = client.topic("orders", Codec.TEXT).consumer("billing");
    consumer.processingTimeout(processingTimeout).maxWait(maxWait);
    consumer.onGap(gap -> hold(new Held(List.of(), gap)));
    clock.start(
        () -> {
          try {
            if (maxRecords == 0) consumer.run(record -> hold(new Held(List.of(record), null)));
            else consumer.maxRecords(maxRecords).runBatches(batch -> hold(new Held(batch, null)));
          } catch (RuntimeException | Error e) {
            if (!(e instanceof Failure)) error = e;
          }
          hasEnded = true;
        });
    clock.settle();
  }

  private void hold(Held delivery) {
    synchronized (handOver) {
      held = delivery;
      while (held != null) clock.await(handOver, Clock.FOREVER);
    }
    if (fails) throw new Failure();
  }
}
