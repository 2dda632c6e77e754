package io.quipu;

import io.grpc.Context;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.LongUnaryOperator;

/**
 * Limits the bytes that a client has in flight to what its network carries in about a second.
 * Otherwise, a slow network would queue the buffers of all producers, and calls would time out.
 */
final class Window {
  private static final long BYTES_MIN = 64 << 10;
  private static final long BYTES_MAX = 64 << 20;
  private static final long CALLS_MAX = 64;
  private static final long TARGET_MS = 1_000;
  /** After this time, a call probably waits for a leader, and must not hold up other partitions. */
  private static final long COUNTS_FOR_MS = 5_000;

  private final Clock clock;
  /** Admits the callers in the order of their arrival. */
  private final Lock line = new ReentrantLock(true);
  private final Set<Call> sent = new HashSet<>();
  private long limit = BYTES_MIN;

  Window(Clock clock) {
    this.clock = clock;
  }

  /**
   * Waits for room. {@code take} then chooses about as many bytes as its argument, and returns
   * their number. Release the result when the call has ended.
   */
  Call admit(LongUnaryOperator take, Context signal) {
    line.lock();
    try {
      synchronized (this) {
        while (load(limit / CALLS_MAX) >= limit && !signal.isCancelled()) clock.await(this, 100);
        return new Call(take.applyAsLong(limit / 2));
      }
    } finally {
      line.unlock();
    }
  }

  private long load(long bytesPerCallMin) {
    long oldest = clock.now() - COUNTS_FOR_MS;
    long bytes = 0;
    for (Call call : sent) {
      if (call.at > oldest) bytes += Math.max(call.bytes, bytesPerCallMin);
    }
    return bytes;
  }

  final class Call {
    private final long bytes;
    private final long at = clock.now();
    private final long grownMax = Math.min(2 * limit, BYTES_MAX);
    /** The response waits for all the bytes in flight. */
    private final long loadBytes;

    private Call(long bytes) {
      this.bytes = bytes;
      this.loadBytes = load(0) + bytes;
      sent.add(this);
    }

    void release() {
      synchronized (Window.this) {
        sent.remove(this);
        long tookMs = clock.now() - at;
        long carried = Math.max(loadBytes * TARGET_MS / Math.max(tookMs, TARGET_MS / 4), BYTES_MIN);
        if (tookMs > TARGET_MS) limit = Math.min(limit, carried);
        else limit = Math.max(limit, Math.min(carried, grownMax));
        clock.signal(Window.this);
      }
    }
  }
}
