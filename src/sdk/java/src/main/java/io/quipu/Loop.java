package io.quipu;

import io.grpc.Context.CancellableContext;
import java.util.concurrent.CompletableFuture;

/** A consumer or a worker that runs in the background. It keeps the JVM alive until it ends. */
public final class Loop implements AutoCloseable {
  private final String name;
  private final long timeoutMs;
  private final CancellableContext stopped;
  private final CompletableFuture<Boolean> ended = new CompletableFuture<>();
  private final CompletableFuture<Void> done = new CompletableFuture<>();

  Loop(Session session, String name, Handler<CancellableContext, ?> body) {
    this.name = name;
    this.timeoutMs = session.connection.settings.timeoutMs();
    this.stopped = session.stopped.withCancellation();
    session.enter();
    Thread.ofPlatform().name("quipu " + name).daemon(false).start(() -> run(session, body));
  }

  /** Runs a loop in the calling thread. */
  static <E extends Exception> void runHere(Session session, Handler<CancellableContext, E> body)
      throws E {
    session.enter();
    try (CancellableContext stopped = session.stopped.withCancellation()) {
      body.handle(stopped);
    } finally {
      session.leave();
    }
  }

  /** Returns a future that succeeds after a stop, and otherwise fails with the loop's error. */
  public CompletableFuture<Void> done() {
    return done;
  }

  /** Lets the loop end after its current records. This does not wait. */
  public void stop() {
    stopped.cancel(null);
  }

  /**
   * Stops the loop, and waits for it for at most the client's timeout. If the loop has failed, this
   * throws its error. Inside a handler, call {@link #stop} instead.
   */
  @Override
  public void close() {
    stop();
    Clock.uninterruptibly(
        () -> {
          if (Clock.within(ended, timeoutMs) == null) Session.LOG.warn("{} is still busy", name);
        });
  }

  private void run(Session session, Handler<CancellableContext, ?> body) {
    Throwable failure = null;
    try (stopped) {
      body.handle(stopped);
    } catch (Exception | Error e) {
      Session.LOG.error("{} has ended with an error", name, e);
      failure = e;
    }
    // The callbacks of `done` run last, because they may close the loop or the client.
    session.leave();
    if (failure == null) {
      ended.complete(true);
      done.complete(null);
    } else {
      // A handler's own `Interrupted` must not look like an interrupt of `close`.
      boolean isPlain = !(failure instanceof QuipuException.Interrupted);
      ended.completeExceptionally(isPlain ? failure : new Exception(failure));
      done.completeExceptionally(failure);
    }
  }
}
