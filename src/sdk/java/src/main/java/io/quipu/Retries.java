package io.quipu;

import io.grpc.Context;
import java.util.concurrent.ThreadLocalRandom;

/** Decides whether and when an operation tries again. */
final class Retries {
  private final String what;
  private final Settings settings;
  private final Clock clock;
  private final boolean hasConnected;
  private long pauseMs;
  private long warnAt;
  private long refusedAt = Clock.FOREVER;

  Retries(String what, Settings settings, boolean hasConnected) {
    this.what = what;
    this.settings = settings;
    this.clock = settings.clock();
    this.hasConnected = hasConnected;
  }

  /** Notes that the operation has made progress. */
  void reset() {
    pauseMs = 0;
    refusedAt = Clock.FOREVER;
  }

  /**
   * Returns true if a later attempt can succeed. A stream ends when its token expires, and the new
   * token may be there already, or arrive a moment later.
   */
  boolean allows(QuipuException error) {
    if (!error.reason().equals("INVALID_TOKEN")) return error.isTemporary();
    refusedAt = Math.min(refusedAt, clock.now());
    boolean awaitsRenewal = hasConnected && settings.login().isRenewable();
    return awaitsRenewal && clock.now() - refusedAt < settings.timeoutMs();
  }

  /** Pauses after a failed attempt, at most until the deadline. */
  void pause(QuipuException error, Context signal, long deadline) {
    long now = clock.now();
    // A change of leaders is routine. A failure that lasts is reported every 10 seconds.
    if (pauseMs == 0) {
      warnAt = now + 2_000;
    } else if (now > warnAt && !signal.isCancelled()) {
      warnAt = now + 10_000;
      Session.LOG.warn("{}: trying again after: {}", what, error.getMessage());
    }
    pauseMs = Math.clamp(2 * pauseMs, 20, 1_000);
    long jitteredMs = ThreadLocalRandom.current().nextLong(pauseMs / 2, pauseMs);
    clock.sleep(Math.min(jitteredMs, deadline - now), signal);
  }

  /** Returns the error of an operation that has had no effect, and whose time is over. */
  QuipuException timedOut(QuipuException cause) {
    if (!cause.isTemporary()) return cause;
    String text = what + " did not succeed in time: " + cause.getMessage();
    return new QuipuException.Unavailable(text, cause.reason(), cause);
  }
}
