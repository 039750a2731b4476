package distrilock;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;

/** See {@link LockClient#asLock(LockRequest)}. Its state is in the client's {@link Holds}. */
final class ThreadLock implements FencedLock {
  /** Waits for an acquisition, interruptibly or not. */
  @FunctionalInterface
  private interface Wait<E extends Exception> {
    SessionLock on(Operation<SessionLock> acquisition) throws E;
  }

  /** A holder of one of the names. */
  private record Holder(String name, Message party, long serverTimeMs) {
    long remainingMs() {
      long endMs = Math.max(party.number("expires"), party.number("keptUntil"));
      return party.has("expires") ? Math.max(endMs - serverTimeMs, 0) : Long.MAX_VALUE;
    }
  }

  /** The longest TTL. Callers pass more, such as {@code Integer.MAX_VALUE}, to mean no limit. */
  private static final long LEASE_DAYS_MAX = 366;

  private static final long NEVER_EXPIRES = -1;
  private static final long NOT_LOCKED = -2;

  private final SessionPool pool;
  private final Object scope;
  private final LockRequest request;

  ThreadLock(SessionPool pool, Object scope, LockRequest request) {
    this.pool = pool;
    this.scope = scope;
    this.request = request;
  }

  // Locking

  @Override
  public void lock() {
    enter(request, null, Operation::join);
  }

  @Override
  public void lock(long leaseTime, TimeUnit unit) {
    enter(request, toLeaseTime(leaseTime, unit), Operation::join);
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    lockInterruptibly(0, TimeUnit.SECONDS);
  }

  @Override
  public void lockInterruptibly(long leaseTime, TimeUnit unit) throws InterruptedException {
    Threads.checkInterrupt();
    enter(request, toLeaseTime(leaseTime, unit), Operation::await);
  }

  @Override
  public boolean tryLock() {
    try {
      enter(request.maxWait(Duration.ZERO), null, Operation::join);
      return true;
    } catch (LockBusyException e) {
      return false;
    }
  }

  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    return tryLock(time, 0, unit);
  }

  @Override
  public boolean tryLock(long waitTime, long leaseTime, TimeUnit unit) throws InterruptedException {
    Threads.checkInterrupt();
    var terms = request.maxWait(Duration.ofNanos(Math.max(unit.toNanos(waitTime), 0)));
    try {
      enter(terms, toLeaseTime(leaseTime, unit), Operation::await);
      return true;
    } catch (LockBusyException e) {
      return false;
    }
  }

  /** Returns null for no limit. */
  private static Duration toLeaseTime(long time, TimeUnit unit) {
    boolean isLimit = time > 0 && unit.toDays(time) < LEASE_DAYS_MAX;
    return isLimit ? Duration.ofNanos(unit.toNanos(time)) : null;
  }

  /** Reenters the names that this thread holds, and acquires the others atomically. */
  private <E extends Exception> void enter(LockRequest terms, Duration leaseTime, Wait<E> wait)
      throws E {
    List<Holds.Key> keys = ownKeys();
    // A lock that is being reentered can be lost at each step, and the next round deals with that.
    while (true) {
      Map<Holds.Key, SessionLock> reentered = pool.monitor.get(() -> pool.holds.reenterable(keys));
      List<Holds.Key> missing = keys.stream().filter(key -> !reentered.containsKey(key)).toList();
      SessionLock acquired = missing.isEmpty() ? null : wait.on(start(terms, missing, leaseTime));
      var effects = pool.monitor.get(() -> pool.holds.enter(keys, reentered, acquired, leaseTime));
      if (effects == null) {
        if (acquired != null) {
          pool.monitor.run(acquired::startRelease);
        }
        continue;
      }
      awaitChanges(effects);
      // A lease time may have run out before its extension arrived.
      if (effects.changes().isEmpty()
          || reentered.values().stream().allMatch(SessionLock::isHeld)) {
        return;
      }
      pool.monitor.run(() -> pool.holds.leave(keys).unused().forEach(SessionLock::startRelease));
    }
  }

  /** Waits briefly for the server. During an outage, the changes continue in the background. */
  private static void awaitChanges(Holds.Effects effects) {
    var all = CompletableFuture.allOf(effects.changes().toArray(CompletableFuture<?>[]::new));
    Threads.await(all, Session.RESPONSE_TIMEOUT_MS);
  }

  private Operation<SessionLock> start(
      LockRequest terms, List<Holds.Key> keys, Duration leaseTime) {
    if (keys.size() < request.resources().size()) {
      terms = terms.withNames(keys.stream().map(key -> (String) key.resource()).toList());
    }
    // Until its release, this thread's own lost lock would block the new one.
    pool.monitor.run(() -> pool.holds.releaseLost(keys));
    Thread thread = Thread.currentThread();
    var limits = terms.limits(pool.settings);
    Acquisition acquisition =
        leaseTime == null
            ? new Acquisition(pool, terms, thread)
            : new Acquisition(pool, terms.ttl(leaseTime), thread, limits, Moment.FOREVER_MS);
    // A timed tryLock is the usual way to back out of a deadlock, and its caller expects false.
    return (terms.has("wait") ? acquisition.timingOutInCycle() : acquisition).start();
  }

  // Unlocking

  @Override
  public void unlock() {
    List<Holds.Key> keys = ownKeys();
    SessionLock abandoned = abandonedLock(keys);
    if (abandoned != null) {
      throw notHeld(abandoned.loss());
    }
    List<SessionLock> locks = enteredLocks(keys);
    Holds.Effects effects = pool.monitor.get(() -> pool.holds.leave(keys));
    awaitChanges(effects);
    LockLostException loss = null;
    for (SessionLock lock : locks) {
      try {
        if (effects.unused().contains(lock)) {
          lock.release();
        } else {
          lock.checkHeld();
        }
      } catch (LockLostException e) {
        loss = e;
      }
    }
    if (loss != null) {
      throw notHeld(loss);
    }
  }

  /** Lock's contract names this exception, and code from other libraries catches it. */
  private static IllegalMonitorStateException notHeld(LockLostException loss) {
    var error = new IllegalMonitorStateException(loss.getMessage());
    error.initCause(loss);
    return error;
  }

  @Override
  public boolean forceUnlock() {
    boolean hasBroken = false;
    for (Holder holder : holders()) {
      var fields = Json.object("name", holder.name, "reason", "forceUnlock");
      fields.put("token", holder.party.number("token"));
      try {
        Operation.query(pool, "break", fields, false).join();
        hasBroken = true;
      } catch (LockLostException e) {
        // The lock has ended meanwhile, and a later holder is not ours to break.
      }
    }
    // This client's own holders have been notified by the time that this response arrives.
    Operation.query(pool, "ping", Map.of(), false).join();
    getHoldCount(); // This thread now knows if it was one of them.
    return hasBroken;
  }

  // Queries

  @Override
  public HeldLock held() {
    SessionLock abandoned = abandonedLock(ownKeys());
    if (abandoned != null) {
      throw abandoned.loss();
    }
    List<SessionLock> locks = enteredLocks(ownKeys());
    locks.forEach(SessionLock::checkHeld);
    SessionLock first = locks.get(0);
    boolean isExact = locks.size() == 1 && first.grants().size() == request.names.size();
    return isExact || !request.locksEachName() ? first : new HeldNames(request.names, locks);
  }

  @Override
  public int getHoldCount() {
    List<Holds.Key> keys = ownKeys();
    return pool.monitor.get(() -> pool.holds.count(keys));
  }

  @Override
  public boolean isHeldByThread(long threadId) {
    if (threadId == Thread.currentThread().getId()) {
      return isHeldByCurrentThread();
    }
    return pool.monitor.get(() -> pool.holds.peekCount(keysOf(threadId))) > 0;
  }

  @Override
  public boolean isLocked() {
    // The first call also counts as this thread's check for a loss, because the common
    // `isLocked() && isHeldByCurrentThread()` makes no other.
    if (isHeldByCurrentThread()) {
      return true;
    }
    return request.names.stream().map(this::who).anyMatch(this::hasHolder);
  }

  private boolean hasHolder(Message report) {
    return report.string("external").equals(request.mode().code) || !parties(report).isEmpty();
  }

  @Override
  public long remainTimeToLive() {
    long longestMs = holders().stream().mapToLong(Holder::remainingMs).max().orElse(NOT_LOCKED);
    return longestMs == Long.MAX_VALUE ? NEVER_EXPIRES : longestMs;
  }

  private List<Holder> holders() {
    var holders = new ArrayList<Holder>();
    for (String name : request.names) {
      List<Message> parties = parties(who(name));
      // Expiry times are on the server's clock, which may differ from this host's.
      long serverTimeMs = Operation.query(pool, "ping", Map.of(), false).join().number("now");
      for (Message party : parties) {
        holders.add(new Holder(pool.settings.qualify(name), party, serverTimeMs));
      }
    }
    return holders;
  }

  private Message who(String name) {
    var fields = Json.object("name", pool.settings.qualify(name));
    return Operation.query(pool, "who", fields, false).join();
  }

  private List<Message> parties(Message report) {
    return report.objects("held", party -> party).stream()
        .filter(party -> party.string("mode").equals(request.mode().code))
        .toList();
  }

  @Override
  public String getName() {
    return request.names.get(0);
  }

  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("A distributed lock has no conditions.");
  }

  @Override
  public String toString() {
    return "Lock" + request.names;
  }

  private SessionLock abandonedLock(List<Holds.Key> keys) {
    return keys.size() > 1 ? pool.monitor.get(() -> pool.holds.abandonedFor(keys)) : null;
  }

  private List<SessionLock> enteredLocks(List<Holds.Key> keys) {
    List<SessionLock> locks = pool.monitor.get(() -> pool.holds.locks(keys));
    if (locks == null) {
      throw new IllegalMonitorStateException("This thread does not hold " + request.names + ".");
    }
    return locks;
  }

  private List<Holds.Key> ownKeys() {
    return keysOf(Thread.currentThread().getId());
  }

  private List<Holds.Key> keysOf(long threadId) {
    return request.resources().stream()
        .map(resource -> new Holds.Key(scope, threadId, resource, request.mode()))
        .toList();
  }
}
