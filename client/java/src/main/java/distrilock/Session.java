package distrilock;

import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Predicate;

/**
 * Owns locks and pending requests across connections, which its {@link Connector} supplies. Methods
 * require the monitor unless they block. References such as [P-25] are rules in
 * docs/internals/protocol.md.
 */
final class Session {
  /** How long to wait for a response that is due. */
  static final long RESPONSE_TIMEOUT_MS = 2_000;

  /** How long the holder of an expired lock has to stop before the client releases the lock. */
  static final long STOP_DELAY_MS = 1_000;

  /** Limits the timers that guard a deadline, because timers stop while the system is suspended. */
  static final long SLEEP_MS_MAX = 2_000;

  /** How long a closing client waits for the threads that use its locks. */
  static final long STOP_WORK_TIMEOUT_MS = 10_000;

  private static final long STOP_WORK_POLL_MS = 50;
  private static final long BACKGROUND_POLL_MS = 500;
  private static final int REQUEST_BYTES_MAX = 1 << 20; // [P-3]

  /** What a closing session needs to keep and free its locks. */
  private static final Set<String> CLOSING_OPS = Set.of("ping", "renew", "release", "cancel");

  private enum State {
    /** No server has accepted the session yet. */
    OPENING,
    /** Requests are written at once. */
    ATTACHED,
    /** Requests wait for a resume. */
    DETACHED,
    /** All locks are lost, and all requests fail. The connection may remain, to free the locks. */
    ENDED
  }

  final SessionPool pool;

  /** Completes when the session has ended and its connection is closed. */
  private final CompletableFuture<Void> disconnected = new CompletableFuture<>();

  private final CompletableFuture<Void> closed = new CompletableFuture<>();
  private final CompletableFuture<Void> ended = new CompletableFuture<>();
  private final Monitor monitor;

  /** In the order of their ids. */
  private final Map<Long, Call> calls = new LinkedHashMap<>();

  /** What the server may consider held, including lost locks until their release. */
  private final Map<Long, SessionLock> locks = new HashMap<>();

  private State state = State.OPENING;
  private Connection connection;
  private Heartbeat heartbeat;
  private Future<?> timer;
  private String id;
  private long lastId;
  private boolean isDraining;
  private boolean isClosing;

  /** Whether every server has failed since the session last had a connection. */
  private boolean isUnreachable;

  /** Why there is no connection, or why the session has ended. */
  private LockException outage = LockException.noResponse();

  /** When the last caller stops waiting for the session to open. */
  private Moment openDeadline;

  Session(SessionPool pool, long graceMs) {
    this.pool = pool;
    monitor = pool.monitor;
    admit();
    tick();
    Threads.start("reader", new Connector(this, pool, graceMs));
  }

  /** Returns whether the session takes a new caller, and keeps connecting on its behalf. */
  boolean admit() {
    if (state == State.OPENING) {
      openDeadline = Moment.now().plus(pool.settings.connectTimeoutMs);
    }
    return state != State.ENDED && !isDraining;
  }

  /** Returns the public id of a session that has opened. */
  String id() {
    return id;
  }

  boolean hasOpened() {
    return heartbeat != null;
  }

  boolean hasEnded() {
    return state == State.ENDED;
  }

  boolean isAttached() {
    return state == State.ATTACHED;
  }

  boolean isUnreachable() {
    return isUnreachable;
  }

  /** Returns the error for a caller that has stopped waiting for a response. */
  LockException timeoutError() {
    return isAttached() ? LockException.noResponse() : outage;
  }

  long remainingMs() {
    return (hasOpened() ? heartbeat.deadline() : openDeadline).remainingMs();
  }

  long nextId() {
    monitor.checkHeld();
    return ++lastId;
  }

  // Requests

  /** Assigns an id and queues the request in one step, because ids must arrive in order [P-25]. */
  void send(Call call) {
    if (state == State.ENDED || (call.failsFast && isUnreachable)) {
      call.handler.accept(call, outage);
      return;
    }
    if (isClosing && !CLOSING_OPS.contains(call.op)) {
      call.handler.accept(call, LockException.clientClosed());
      return;
    }
    call.id = nextId();
    calls.put(call.id, call);
    if (isAttached()) {
      write(call);
    }
  }

  /** Forgets a call, whose handler then does not run. */
  void abandon(Call call) {
    call.isAbandoned = true;
    calls.remove(call.id, call);
  }

  /** Withdraws a request. If it is an acquire that was granted, that releases the lock [P-31]. */
  void cancel(long id) {
    // Any error but an outage means that there is nothing left to free.
    send(Call.persistent("cancel", Json.object("request", id), (call, error) -> {}));
  }

  /**
   * Sends a call, and blocks uninterruptibly until its handler has run. Throws the call's error.
   */
  Message roundTrip(Call call, long timeoutMs) {
    var outcome = new CompletableFuture<LockException>();
    Call.Handler handler = call.handler;
    call.handler =
        (same, error) -> {
          handler.accept(call, error);
          outcome.complete(error);
        };
    monitor.run(() -> send(call));
    if (!Threads.await(outcome, timeoutMs)) {
      monitor.run(
          () -> {
            if (!outcome.isDone()) {
              abandon(call);
              call.handler.accept(call, timeoutError());
            }
          });
    }
    if (outcome.join() != null) {
      throw outcome.join().copy();
    }
    return call.response;
  }

  private void write(Call call) {
    if (call.writes++ == 0) {
      call.sent = Moment.now();
    }
    if (call.beforeWrite != null) {
      call.beforeWrite.accept(connection.hello);
    }
    String frame = Connection.frame(call.id, call.op, call.fields);
    if (frame.length() <= REQUEST_BYTES_MAX) {
      connection.send(frame);
    } else { // The server would close the connection, which other locks depend on.
      String message = "The request has " + frame.length() + " bytes, but the limit is 1 MiB.";
      finish(call, new InvalidRequestException(message));
    }
  }

  private void finish(Call call, LockException error) {
    if (!calls.remove(call.id, call)) {
      return;
    }
    boolean isRetried = call.isPersistent && error != null && error.is("STORE_UNAVAILABLE");
    if (isRetried) {
      monitor.schedule(Threads.backoffMs(call.retries++), () -> resend(call));
    } else {
      call.handler.accept(call, error);
    }
  }

  private void resend(Call call) {
    if (!call.isAbandoned) {
      call.writes = 0;
      send(call);
    }
  }

  // Locks

  void add(SessionLock lock) {
    locks.put(lock.id, lock);
  }

  /** Frees a lock on the server, and then runs {@code done}. */
  void release(SessionLock lock, Runnable done) {
    if (state == State.ENDED) {
      post("release", Json.object("lock", lock.id));
    }
    Call.Handler handler =
        (call, error) -> {
          locks.remove(lock.id);
          done.run();
        };
    var fields = Json.object("lock", lock.id, "expired", lock.hasExpired() ? true : null);
    send(Call.persistent("release", fields, handler));
  }

  private void onLost(Message notice) {
    SessionLock lock = locks.get(notice.number("lock"));
    if (lock != null) {
      String reason = notice.string("reason");
      boolean hasExpired = reason.equals("expired") || reason.equals("max-hold");
      String why = notice.has("why") ? reason + ": " + notice.string("why") : reason;
      if (hasExpired) {
        lock.lose(Loss.EXPIRED, lock.describeExpiry());
      } else {
        lock.lose(Loss.REVOKED, why);
      }
    }
  }

  // Events from the connector

  /** Adopts a connection that has completed its hello, or closes it if the session has ended. */
  void attach(Connection opened) {
    checkDeadline();
    if (state == State.ENDED) {
      opened.close();
      return;
    }
    if (state == State.OPENING) {
      heartbeat = new Heartbeat(opened.helloSent);
      id = opened.hello.string("session");
    }
    state = State.ATTACHED;
    connection = opened;
    isUnreachable = false;
    heartbeat.onHello(opened.hello, opened.helloSent);
    reconcile(opened.hello);
    tick();
  }

  /** Catches up with what happened during a disconnect, and resends unanswered requests [P-15]. */
  private void reconcile(Message hello) {
    var unanswered = new LinkedHashMap<>(calls);
    var onServer = new HashSet<>(hello.objects("locks", held -> held.number("lock")));
    for (Object id : hello.list("waiting")) {
      onServer.add((Long) id);
      unanswered.remove(id);
    }
    hello.objects("lost", notice -> notice).forEach(this::onLost);
    for (SessionLock lock : List.copyOf(locks.values())) {
      if (!onServer.contains(lock.id)) {
        lock.lose(Loss.EXPIRED, "it ended while the client was disconnected");
      }
    }
    // Cancel abandoned requests, and locks whose release a failover has forgotten [P-200]. Do that
    // first, because either could block a later request for the same name.
    for (long id : onServer) {
      if (!locks.containsKey(id) && !calls.containsKey(id)) {
        cancel(id);
      }
    }
    // Resending with the same id is idempotent [P-25, P-30].
    unanswered.values().forEach(this::write);
  }

  /** Handles a message. Throws an error without an id, which concerns the whole connection. */
  void dispatch(Message message) {
    LockException error = message.error();
    if (error != null && !message.has("id")) {
      throw error;
    }
    if (state == State.ENDED) {
      return;
    }
    // A server that is cut off from its store still sends these errors, but confirms no session.
    if (error == null || !error.is("STORE_UNAVAILABLE")) {
      heartbeat.onMessage();
    }
    switch (message.string("push")) {
      case "" -> onResponse(message, error);
      case "lost" -> onLost(message);
      case "ping" -> ping();
      case "draining" -> isDraining = true;
      case "closing" -> end(sessionEnded(message.string("reason")), Loss.REVOKED);
      default -> {} // [P-9]
    }
  }

  private void onResponse(Message response, LockException error) {
    isDraining |= error != null && error.is("DRAINING");
    Call call = calls.get(response.number("id"));
    if (call != null) {
      call.response = response;
      finish(call, error);
    }
  }

  void detach(LockException error) {
    connection = null;
    setOutage(error);
    if (state == State.ENDED) {
      disconnect();
    } else if (isAttached() && heartbeat.hasGrace()) {
      state = State.DETACHED;
    } else if (state != State.DETACHED) {
      end(sessionEnded(error.getMessage()), Loss.REVOKED);
    }
  }

  void setOutage(LockException error) {
    if (state != State.ENDED) {
      outage = error;
    }
  }

  /** Records that every server has failed. */
  void markUnreachable() {
    isUnreachable = true;
    for (Call call : List.copyOf(calls.values())) {
      if (call.failsFast && call.writes == 0) {
        finish(call, outage);
      }
    }
  }

  /**
   * Returns whether to resume the session. Even an empty one is resumed, because an acquire that
   * has failed may have been granted [P-109], unless its server is shutting down. A session whose
   * releases a failover can forget [P-200] is never told to drain.
   */
  boolean needsResume() {
    Predicate<Call> mayHaveEffects = call -> call.writes > 0 && !call.op.equals("ping");
    if (isDraining && locks.isEmpty() && calls.values().stream().noneMatch(mayHaveEffects)) {
      end(sessionEnded(outage.getMessage()), Loss.EXPIRED);
    }
    return state != State.ENDED;
  }

  /** Blocks for a while, and returns whether the session has ended. */
  boolean awaitEnd(long timeoutMs) {
    return Threads.await(ended, timeoutMs);
  }

  // Heartbeats

  /** Does what is due, and sets the timer for the next tick. */
  private void tick() {
    Monitor.cancel(timer);
    checkDeadline();
    if (isDraining && locks.isEmpty() && calls.isEmpty()) {
      end(sessionEnded("the server is shutting down"), Loss.EXPIRED);
    }
    if (state == State.ENDED) {
      return;
    }
    long nextMs = Math.min(remainingMs(), SLEEP_MS_MAX);
    if (isAttached()) {
      if (heartbeat.untilPingMs() <= 0) {
        ping();
      }
      long untilSilentMs = heartbeat.untilSilentMs();
      if (untilSilentMs <= 0) {
        connection.close();
      } else {
        nextMs = Math.min(nextMs, Math.min(untilSilentMs, heartbeat.untilPingMs()));
      }
    }
    timer = monitor.schedule(nextMs, this::tick);
  }

  private void ping() {
    if (heartbeat.startPing()) {
      var fields = Json.object("background", heartbeat.isBackground() ? true : null);
      send(new Call("ping", fields, this::onPong));
    }
  }

  private void onPong(Call call, LockException error) {
    checkDeadline(); // A late response must not revive a session whose locks may have passed on.
    heartbeat.onPong(error == null ? call.response : null);
    tick();
  }

  void checkDeadline() {
    if (state == State.ENDED || remainingMs() > 0) {
      return;
    }
    String unconfirmed = "the server did not confirm it in time, or this process was paused";
    String why = isAttached() ? unconfirmed : outage.getMessage();
    end(hasOpened() ? sessionEnded(why) : outage, Loss.EXPIRED);
  }

  // Ending

  private static LockException sessionEnded(String why) {
    return LockException.of("SESSION_GONE", "The session ended: " + why);
  }

  /**
   * Ends the session locally, and on the server once its holders have had time to stop. The server
   * may have heard from the session since, and would keep its locks for another grace period.
   */
  void end(LockException error, Loss kind) {
    if (state != State.ENDED) {
      failAll(error, kind);
      timer = monitor.schedule(locks.isEmpty() ? 0 : STOP_DELAY_MS, this::disconnect);
    }
  }

  private void failAll(LockException error, Loss kind) {
    state = State.ENDED;
    outage = error;
    Monitor.cancel(timer);
    ended.complete(null);
    List.copyOf(locks.values()).forEach(lock -> lock.lose(kind, error.getMessage()));
    List.copyOf(calls.values()).forEach(call -> finish(call, error));
  }

  /**
   * Ends waits and idle locks at once, and keeps every other lock until its thread has finished.
   * Returns a future that completes when the caller need not wait for that any longer.
   */
  CompletableFuture<Void> close() {
    isClosing = true;
    // Notify the holders first, because a release lets other clients acquire their locks.
    List.copyOf(locks.values()).forEach(SessionLock::keepUntilReleased);
    for (Call call : List.copyOf(calls.values())) {
      if (!CLOSING_OPS.contains(call.op)) {
        finish(call, LockException.clientClosed());
      }
      if (call.writes > 0 && (call.op.equals("acquire") || call.op.equals("lease"))) {
        cancel(call.id);
      }
    }
    locks.values().forEach(SessionLock::detachFromClosingThread);
    releaseIdleLocks();
    if (locks.values().stream().anyMatch(SessionLock::isInUse)) {
      awaitWork(Moment.now());
    } else {
      finishClosing();
    }
    return closed;
  }

  private void releaseIdleLocks() {
    var hasStopped = new HashMap<Thread, Boolean>();
    for (SessionLock lock : List.copyOf(locks.values())) {
      Thread thread = lock.thread();
      boolean isIdle = thread == null || hasStopped.computeIfAbsent(thread, Threads::hasStopped);
      if (isIdle && !lock.isUsedAtExit()) {
        lock.startRelease();
      }
    }
  }

  /** Polls while the caller of {@link #close} waits, because a thread can end without a release. */
  private void awaitWork(Moment start) {
    releaseIdleLocks();
    if (locks.isEmpty()) {
      finishClosing();
      return;
    }
    // A thread that lets a lease time run out never releases the lock, so waiting would not help.
    List<SessionLock> awaited =
        locks.values().stream().filter(lock -> lock.isInUse() && !lock.hasLeaseTime()).toList();
    if (awaited.isEmpty()) {
      flushAndStopWaiting();
    } else if (start.elapsedMs() < STOP_WORK_TIMEOUT_MS) {
      monitor.schedule(STOP_WORK_POLL_MS, () -> awaitWork(start));
      return;
    } else {
      List<String> names = awaited.stream().limit(10).map(SessionLock::name).toList();
      monitor.afterUnlock(() -> warnAndStopWaiting(names));
    }
    monitor.schedule(STOP_WORK_POLL_MS, this::keepInBackground);
  }

  /** The JVM may exit next, so this waits briefly until the server has read the releases. */
  private void flushAndStopWaiting() {
    Runnable stop = () -> monitor.afterUnlock(() -> closed.complete(null));
    Future<?> timeout = monitor.schedule(RESPONSE_TIMEOUT_MS, stop);
    Call.Handler handler =
        (call, error) -> {
          Monitor.cancel(timeout);
          stop.run();
        };
    send(new Call("ping", Json.object(), handler));
  }

  /** Warns first, because the JVM halts as soon as the shutdown hook has returned. */
  private void warnAndStopWaiting(List<String> names) {
    try {
      Threads.warn(
          "The client was closed while these locks were in use, so they stay held until their"
              + " release, or expire after the JVM has exited: "
              + names,
          null);
    } finally {
      closed.complete(null);
    }
  }

  private void keepInBackground() {
    releaseIdleLocks();
    if (locks.isEmpty()) {
      finishClosing();
    } else if (state != State.ENDED) {
      monitor.schedule(BACKGROUND_POLL_MS, this::keepInBackground);
    }
  }

  private void finishClosing() {
    failAll(LockException.clientClosed(), Loss.EXPIRED);
    disconnected.thenRun(() -> closed.complete(null));
    disconnect();
  }

  /** Ends the session on the server or, if a thread may still use a lock, leaves it to expire. */
  private void disconnect() {
    boolean isInUse =
        locks.values().stream().anyMatch(lock -> lock.hasLiveThread() || lock.isUsedAtExit());
    if (connection == null) {
      pool.remove(this);
      monitor.afterUnlock(() -> disconnected.complete(null));
    } else if (isInUse) {
      connection.close();
    } else {
      post("bye", Map.of()); // The server responds by closing the connection.
      monitor.schedule(RESPONSE_TIMEOUT_MS, connection::close);
    }
  }

  /** Writes a request for a session that has ended, and therefore reads no response. */
  private void post(String op, Map<String, Object> fields) {
    if (connection != null) {
      connection.send(Connection.frame(nextId(), op, fields));
    }
  }
}
