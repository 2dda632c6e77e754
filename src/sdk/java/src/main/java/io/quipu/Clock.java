package io.quipu;

import io.grpc.Context;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * Time in milliseconds, and ways to wait. The tests replace it with virtual time.
 *
 * <p>Throughout the library, a gRPC {@link Context} is the signal that ends waits and calls.
 */
class Clock {
  static final long FOREVER = Long.MAX_VALUE / 4;
  private static final long ORIGIN = System.nanoTime();

  long now() {
    return (System.nanoTime() - ORIGIN) / 1_000_000;
  }

  /** Runs a task of the library in the background. */
  void start(Runnable task) {
    Thread.ofVirtual().name("quipu").start(task);
  }

  /** Waits for {@link #signal}, for at most {@code ms}. The caller holds the monitor. */
  void await(Object monitor, long ms) {
    try {
      if (ms > 0) monitor.wait(ms);
    } catch (InterruptedException e) {
      throw interrupted();
    }
  }

  void signal(Object monitor) {
    synchronized (monitor) {
      monitor.notifyAll();
    }
  }

  /** Returns false if the signal has ended the sleep. */
  final boolean sleep(long ms, Context signal) {
    Object monitor = new Object();
    Context.CancellationListener wake = _ -> signal(monitor);
    signal.addListener(wake, Runnable::run);
    long end = now() + ms;
    try {
      synchronized (monitor) {
        while (!signal.isCancelled() && now() < end) await(monitor, end - now());
      }
    } finally {
      signal.removeListener(wake);
    }
    return !signal.isCancelled();
  }

  /** Returns the result of a task, or null after {@code ms}. */
  static <T> T within(CompletableFuture<T> task, long ms) {
    try {
      return task.get(ms, TimeUnit.MILLISECONDS);
    } catch (TimeoutException e) {
      return null;
    } catch (InterruptedException e) {
      throw interrupted();
    } catch (ExecutionException e) {
      throw e.getCause() instanceof RuntimeException cause
          ? cause
          : new QuipuException(e.getCause().toString(), "", e.getCause());
    }
  }

  /** Repeats a wait after each interrupt, because a clean stop must follow an interrupt, too. */
  static void uninterruptibly(Runnable wait) {
    boolean wasInterrupted = false;
    try {
      while (true) {
        try {
          wait.run();
          return;
        } catch (QuipuException.Interrupted e) {
          wasInterrupted |= Thread.interrupted();
        }
      }
    } finally {
      if (wasInterrupted) Thread.currentThread().interrupt();
    }
  }

  static QuipuException interrupted() {
    Thread.currentThread().interrupt();
    return new QuipuException.Interrupted();
  }
}
