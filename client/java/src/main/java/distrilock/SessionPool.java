package distrilock;

import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;

/** A client's sessions, and what they share. Methods require the monitor unless they block. */
final class SessionPool {
  final Monitor monitor = new Monitor();
  final Nesting nesting = new Nesting();
  final Holds holds = new Holds(monitor);
  final Settings settings;
  final Dialer dialer;

  /** The application's callbacks. They have two threads, so that no grant can delay a loss. */
  final Executor futures = Threads.serial("futures");

  final Executor listeners = Threads.serial("listeners");

  /** The session for new requests by grace period, since elections need their own. */
  private final Map<Long, Session> current = new HashMap<>();

  /** Includes sessions that have been replaced, but still have locks or a connection. */
  private final Set<Session> all = new HashSet<>();

  private volatile CompletableFuture<?> closed;

  /** Whether the shutdown hook closes the pool, so that the application may still be working. */
  volatile boolean isExiting;

  SessionPool(Settings settings) {
    this.settings = settings;
    dialer = new Dialer(settings);
  }

  /** Returns the session for new requests, which may still be connecting. Requires an open pool. */
  Session session(long graceMs) {
    Session session = current.get(graceMs);
    if (session == null || !session.admit()) {
      session = new Session(this, graceMs);
      current.put(graceMs, session);
      all.add(session);
    }
    return session;
  }

  void remove(Session session) {
    all.remove(session);
  }

  boolean isClosed() {
    return closed != null;
  }

  /** Closes all sessions, and returns a future to wait for. May be called more than once. */
  CompletableFuture<?> close() {
    if (!isClosed()) {
      closed = new CompletableFuture<>(); // The calls that fail next must not be retried.
      var ends = List.copyOf(all).stream().map(Session::close);
      CompletableFuture.allOf(ends.toArray(CompletableFuture<?>[]::new))
          .thenRun(() -> closed.complete(null));
    }
    return closed;
  }
}
