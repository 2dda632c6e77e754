package io.quipu;

import java.util.ArrayList;
import java.util.List;

/** Virtual time. Waiting threads continue only in {@link #settle}, one at a time. */
final class VirtualClock extends Clock {
  private final List<Waiter> waiters = new ArrayList<>();
  private volatile long now = 1_000_000;
  private int running;

  private static final class Waiter {
    Object monitor;
    long dueAt;
    /** Belongs to the lock of the monitor. */
    boolean isReleased;
  }

  @Override
  long now() {
    return now;
  }

  @Override
  void start(Runnable task) {
    count(1);
    super.start(
        () -> {
          try {
            task.run();
          } finally {
            count(-1);
          }
        });
  }

  @Override
  void await(Object monitor, long ms) {
    if (ms <= 0) return;
    Waiter waiter = new Waiter();
    waiter.monitor = monitor;
    waiter.dueAt = now + ms;
    synchronized (this) {
      waiters.add(waiter);
      count(-1);
    }
    while (!waiter.isReleased) super.await(monitor, FOREVER);
  }

  @Override
  synchronized void signal(Object monitor) {
    for (Waiter waiter : waiters) {
      if (waiter.monitor == monitor) waiter.dueAt = 0;
    }
  }

  void advance(long ms) {
    now += ms;
    settle();
  }

  /** Lets the threads run until none of them can proceed. */
  void settle() {
    for (Waiter waiter = nextDue(); waiter != null; waiter = nextDue()) {
      synchronized (waiter.monitor) {
        waiter.isReleased = true;
        waiter.monitor.notifyAll();
      }
    }
  }

  private synchronized Waiter nextDue() {
    while (running > 0) super.await(this, FOREVER);
    Waiter due = waiters.stream().filter(it -> it.dueAt <= now).findFirst().orElse(null);
    if (waiters.remove(due)) running++;
    return due;
  }

  private synchronized void count(int change) {
    running += change;
    notifyAll();
  }
}
