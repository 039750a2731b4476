package distrilock;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.function.LongSupplier;

/** A lock that a session holds. The monitor guards its state. */
final class SessionLock implements HeldLock {
  /** How long a request about a held lock is repeated while the store is unavailable. */
  static final long STORE_RETRY_TIMEOUT_MS = 30_000;

  /** A TTL that outlasts any outage that the session survives by default. */
  private static final long UNLIMITED_TTL_MS = Duration.ofDays(1).toMillis();

  private enum State {
    HELD,
    RELEASED,
    LOST
  }

  final Session session;
  final long id;

  private final Monitor monitor;
  private final LockRequest request;
  private final List<Grant> grants;
  private final Moment granted = Moment.now();
  private final List<Consumer<LockLostException>> listeners = new ArrayList<>();
  private volatile Mode mode;
  private State state = State.HELD;
  private String lossMessage;

  /** Whether the loss only reports that the client is closing, so that renewals continue. */
  private boolean isKept;

  /** Null until the release is sent. Completes when the server has confirmed the release. */
  private CompletableFuture<Void> released;

  /** The thread that has acquired the lock and not yet released it, or null. */
  private Thread thread;

  /** Whether the lock was acquired for no thread, and its holder has not yet released it. */
  private boolean isUnowned;

  /** How many blocks of that thread are running under the lock. */
  private int blocks;

  private boolean hasInterrupted;

  // A lock without a TTL or maximum hold has no deadline and no timer.
  private Moment deadline;
  private long ttlMs;
  private long renewEveryMs;
  private Moment renewAt;
  private Call renewal;
  private Future<?> timer;

  SessionLock(Session session, Call acquire, LockRequest request, long renewEveryMs) {
    this.session = session;
    this.request = request;
    this.renewEveryMs = renewEveryMs;
    monitor = session.pool.monitor;
    id = acquire.id;
    grants = acquire.response.toGrants(session.pool.settings.prefix);
    mode = request.mode();
    ttlMs = request.lifetimeMs("ttl");
  }

  @Override
  public List<Grant> grants() {
    return grants;
  }

  @Override
  public Mode mode() {
    return mode;
  }

  @Override
  public String toString() {
    return "lock on " + name();
  }

  // Losing the lock

  @Override
  public boolean isHeld() {
    return currentState() == State.HELD;
  }

  boolean isLost() {
    return currentState() == State.LOST;
  }

  @Override
  public void checkHeld() {
    if (!isHeld()) {
      throw loss();
    }
  }

  /** Returns a new error that says why the lock is no longer held. */
  LockLostException loss() {
    String why = monitor.get(() -> state == State.LOST ? "lost: " + lossMessage : "released.");
    return new LockLostException("Lock \"" + name() + "\" was " + why);
  }

  /** Reads the clock, because after a pause the holder may run before any timer does. */
  private State currentState() {
    return monitor.get(
        () -> {
          if (state == State.HELD) {
            session.checkDeadline();
            if (deadline != null && deadline.remainingMs() <= 0) {
              lose(Loss.EXPIRED, describeExpiry());
            }
          }
          return state;
        });
  }

  /** Names the limit that has ended the lock, with its duration. */
  String describeExpiry() {
    // The margins for the two limits are alike, and each is below a tenth of its limit. After a
    // pause, both limits may have passed, so this depends on the deadline and not on the time.
    long maxHoldMs = request.lifetimeMs("maxHold");
    boolean isNearMaxHold = deadline != null && granted.plus(maxHoldMs / 10 * 9).isBefore(deadline);
    if (maxHoldMs <= ttlMs || isNearMaxHold) {
      return "its maximum hold of " + Moment.describe(request.requestedMs("maxHold")) + " ended";
    }
    return "its "
        + (isRenewed() ? "TTL" : "lease time")
        + " of "
        + Moment.describe(ttlMs)
        + " ended";
  }

  /** Whether the lock is meant to end even if nobody releases it. Requires the monitor. */
  boolean endsByItself() {
    return request.has("maxHold") || hasLeaseTime();
  }

  /** Whether the lock has a TTL that is not renewed. Requires the monitor. */
  boolean hasLeaseTime() {
    return ttlMs < Moment.FOREVER_MS && !isRenewed();
  }

  private boolean isRenewed() {
    return renewEveryMs < Moment.FOREVER_MS;
  }

  @Override
  public void onLost(Consumer<LockLostException> listener) {
    monitor.run(
        () -> {
          listeners.add(listener);
          if (state == State.LOST) {
            notifyListeners();
          }
        });
  }

  /** Notifies the holder. The server may still consider the lock held, so a release follows. */
  void lose(Loss kind, String why) {
    if (isKept && !session.hasEnded()) { // The server has ended the lock.
      sendRelease();
    }
    // An expiry after the release is harmless. Any other loss may have happened during the work.
    if (state == State.LOST || (state == State.RELEASED && kind == Loss.EXPIRED)) {
      return;
    }
    reportLoss(why);
    if (!session.hasEnded()) {
      // The client gives a lease time up 2% early, but its holder may count on the whole time to
      // keep others out.
      boolean isLeaseTime = kind == Loss.EXPIRED && hasLeaseTime();
      long delayMs = Session.STOP_DELAY_MS + (isLeaseTime ? ttlMs / 50 : 0);
      timer = monitor.schedule(delayMs, this::releaseAfterLoss);
    }
  }

  /** Reports the lock as lost because the client is closing, but keeps renewing it. */
  void keepUntilReleased() {
    if (currentState() != State.HELD) {
      return;
    }
    isKept = true;
    reportLoss(LockException.clientClosed().getMessage());
    if (deadline != null) {
      tick();
    }
  }

  /** Whether the lock has ended against the will of its holder and its client. */
  boolean hasExpired() {
    return isLost() && !isKept;
  }

  private void reportLoss(String why) {
    stop(State.LOST);
    lossMessage = why;
    interruptBlock();
    notifyListeners();
  }

  private void notifyListeners() {
    for (var listener : listeners) {
      session.pool.listeners.execute(() -> listener.accept(loss()));
    }
    listeners.clear();
  }

  private void stop(State next) {
    if (state == State.HELD && thread != null) {
      session.pool.nesting.remove(thread, this);
    }
    state = next;
    Monitor.cancel(timer);
  }

  // The thread that uses the lock

  /** Makes a thread the owner, for nested requests and for closing. Null means no thread. */
  void attachTo(Thread owner) {
    thread = owner;
    isUnowned = owner == null;
    if (owner != null) {
      session.pool.nesting.add(owner, this);
    }
  }

  Thread thread() {
    return thread;
  }

  boolean hasLiveThread() {
    return thread != null && thread.isAlive();
  }

  boolean isInUse() {
    return thread != null || isUsedAtExit();
  }

  /** Whether an asynchronous holder may be working. It has not asked for the client to close. */
  boolean isUsedAtExit() {
    return isUnowned && session.pool.isExiting;
  }

  /** A thread that closes the client has finished with its locks, unless it is inside a block. */
  void detachFromClosingThread() {
    if (thread == Thread.currentThread() && blocks == 0) {
      thread = null;
    }
  }

  /** Whether this lock provides all that a nested block asks for, and could be held beside it. */
  boolean canServe(LockRequest nested) {
    long held = grants.stream().filter(grant -> nested.names.contains(grant.name())).count();
    boolean hasSlots = request.isSemaphore() || nested.isSemaphore();
    return held >= nested.neededNames() && !hasSlots && mode.canServe(nested.mode()) && isHeld();
  }

  void enterBlock() {
    monitor.run(
        () -> {
          checkHeld();
          blocks++;
        });
  }

  /** Returns whether the thread has been interrupted because of this lock's loss. */
  boolean leaveBlock() {
    return monitor.get(() -> --blocks == 0 && hasInterrupted);
  }

  void interruptBlock() {
    monitor.run(
        () -> {
          // An interrupt that is already pending is not ours to clear.
          if (blocks > 0 && thread != null && !thread.isInterrupted()) {
            hasInterrupted = true;
            thread.interrupt();
          }
        });
  }

  // Renewing

  /** Applies the server's promise that {@code leftMs} remain of the TTL or maximum hold. */
  void extend(Moment sent, long leftMs) {
    if (needsTimer()) {
      deadline = sent.safeDeadline(leftMs, Math.min(ttlMs, request.lifetimeMs("maxHold")));
      renewAt = sent.plus(renewEveryMs);
      tick();
    }
  }

  private boolean needsTimer() {
    return currentState() == State.HELD || (isKept && released == null && !session.hasEnded());
  }

  private void tick() {
    if (!needsTimer()) {
      return;
    }
    if (renewAt != null && renewAt.remainingMs() <= 0) {
      session.send(newRenewal());
    }
    long nextMs = Session.SLEEP_MS_MAX;
    if (!isKept) {
      nextMs = Math.min(nextMs, deadline.remainingMs());
    }
    if (renewAt != null) {
      nextMs = Math.min(nextMs, renewAt.remainingMs());
    }
    Monitor.cancel(timer);
    timer = monitor.schedule(nextMs, this::tick);
  }

  /** Returns a renewal that supersedes any earlier one. */
  private Call newRenewal() {
    renewAt = null;
    // A copy that is written late must not restore an earlier TTL [P-42].
    LongSupplier currentTtlMs = () -> ttlMs;
    var fields = Json.object("lock", id, "ttl", ttlMs < Moment.FOREVER_MS ? currentTtlMs : null);
    renewal = Call.persistent("renew", fields, this::onRenewal);
    return renewal;
  }

  private void onRenewal(Call call, LockException error) {
    // The response to an earlier renewal may promise a longer TTL than a later one has set.
    if (call != renewal) {
      return;
    }
    if (error == null) {
      extend(call.sent, call.response.number("expiresIn"));
    } else if (error instanceof LockLostException) {
      lose(Loss.EXPIRED, error.getMessage());
    } else { // The deadline stands, so keep trying until then.
      renewAt = Moment.now().plus(renewEveryMs / 2);
      tick();
    }
  }

  @Override
  public void expireAfter(Duration ttl) {
    long newTtlMs = Math.max(LockRequest.toLifetimeMs("ttl", ttl), LockRequest.LIFETIME_MS_MIN);
    Call call =
        monitor.get(
            () -> {
              checkHeld();
              return stopRenewing(newTtlMs);
            });
    roundTrip(call, STORE_RETRY_TIMEOUT_MS);
  }

  /**
   * Makes the lock expire at {@code end} or, if that is null, last as long as its session. Requires
   * the monitor and a held lock. The future completes when the server has responded.
   */
  CompletableFuture<Void> setLeaseEnd(Moment end) {
    if (end != null) {
      return sendChange(stopRenewing(Math.max(end.remainingMs(), LockRequest.LIFETIME_MS_MIN)));
    }
    // The protocol cannot remove a TTL.
    ttlMs = UNLIMITED_TTL_MS;
    renewEveryMs = ttlMs / 3;
    return sendChange(newRenewal());
  }

  private CompletableFuture<Void> sendChange(Call call) {
    var done = new CompletableFuture<Void>();
    Call.Handler handler = call.handler;
    call.handler =
        (same, error) -> {
          handler.accept(call, error);
          monitor.afterUnlock(() -> done.complete(null));
        };
    session.send(call);
    return done;
  }

  @Override
  public void renew() {
    checkHeld();
    Call call = monitor.get(() -> ttlMs < Moment.FOREVER_MS ? newRenewal() : null);
    if (call != null) {
      roundTrip(call, STORE_RETRY_TIMEOUT_MS);
    }
  }

  private Call stopRenewing(long newTtlMs) {
    ttlMs = newTtlMs;
    renewEveryMs = Moment.FOREVER_MS;
    // A shorter TTL may take effect although its response never arrives [P-43].
    Moment limit = Moment.now().safeDeadline(ttlMs, ttlMs);
    if (deadline == null || limit.isBefore(deadline)) {
      deadline = limit;
    }
    Call call = newRenewal();
    tick();
    return call;
  }

  // Other requests

  /**
   * Converts an exclusive lock on one name to a shared one, which waits for no other lock. Requires
   * the monitor. The future completes when the server has responded.
   */
  CompletableFuture<Void> downgrade() {
    mode = Mode.SHARED;
    var fields = Json.object("lock", id, "mode", mode.code);
    // After an error, the lock is lost or stays exclusive, which is safe.
    return sendChange(Call.persistent("convert", fields, (call, error) -> {}));
  }

  /** Sends an idempotent request about the lock, and blocks until its response. */
  Message roundTrip(String op, Map<String, Object> fields, long timeoutMs) {
    fields.put("lock", id);
    return roundTrip(Call.persistent(op, fields, (call, error) -> {}), timeoutMs);
  }

  /** Like {@link #roundTrip}, but ignores errors, and leaves a slow request to the background. */
  void report(String op, Map<String, Object> fields) {
    fields.put("lock", id);
    var done = new CompletableFuture<Void>();
    Call call = Call.persistent(op, fields, (same, error) -> done.complete(null));
    monitor.run(() -> session.send(call));
    Threads.await(done, Session.RESPONSE_TIMEOUT_MS);
  }

  /**
   * Tells the history that the work under the lock has failed. Ignores the response, which is an
   * error on an earlier server [P-217].
   */
  void markFailed() {
    Call call = Call.persistent("markFailed", Json.object("lock", id), (same, error) -> {});
    monitor.run(
        () -> {
          if (currentState() == State.HELD) {
            session.send(call);
          }
        });
  }

  private Message roundTrip(Call call, long timeoutMs) {
    try {
      return session.roundTrip(call, timeoutMs);
    } catch (LockException e) {
      throw isLost() ? loss() : e;
    }
  }

  // Releasing

  @Override
  public void release() {
    Threads.await(monitor.get(this::startRelease), Session.RESPONSE_TIMEOUT_MS);
    if (isLost()) {
      throw loss();
    }
  }

  @Override
  public CompletableFuture<Void> releaseAsync() {
    return monitor.get(this::startRelease).thenRunAsync(this::release, session.pool.futures);
  }

  /** Records that the holder has finished, and sends the release unless that has been done. */
  CompletableFuture<Void> startRelease() {
    if (currentState() == State.HELD) {
      stop(State.RELEASED);
    }
    thread = null;
    isUnowned = false;
    return sendRelease();
  }

  private void releaseAfterLoss() {
    if (!session.hasEnded()) {
      sendRelease();
    }
  }

  private CompletableFuture<Void> sendRelease() {
    if (released == null) {
      var future = new CompletableFuture<Void>();
      released = future;
      Monitor.cancel(timer);
      session.release(this, () -> monitor.afterUnlock(() -> future.complete(null)));
    }
    return released;
  }
}
