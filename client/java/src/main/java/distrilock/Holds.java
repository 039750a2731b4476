package distrilock;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/**
 * Counts how often each thread has entered each name through a {@link ThreadLock}. Requires the
 * monitor.
 *
 * <p>A thread often does not unlock after a loss: it lets a lease time run out, or unlocks only if
 * it still holds the lock. A hold that stayed here would keep that thread from ever locking the
 * name again, and would leak. A lost hold therefore moves to a table of limited size, which serves
 * only to explain a later {@code unlock}.
 */
final class Holds {
  /** The resource is a name or, for a request that names cannot describe, the whole request. */
  record Key(Object scope, long threadId, Object resource, Mode mode) {
    Key as(Mode other) {
      return new Key(scope, threadId, resource, other);
    }
  }

  /** The calls that have entered one key and not left it. An unlock undoes the latest. */
  private static final class Entries {
    int count;

    /** The position of the first call without a lease time, counted from 1, or 0. */
    int firstUnlimited;

    /** When the longest lease time ends, or null. */
    Moment leaseEnd;

    void add(Moment end) {
      count++;
      if (end != null) {
        leaseEnd = leaseEnd == null ? end : leaseEnd.orLater(end);
      } else if (firstUnlimited == 0) {
        firstUnlimited = count;
      }
    }

    void removeLatest() {
      if (firstUnlimited == count) {
        firstUnlimited = 0;
      }
      count--;
    }
  }

  /** A granted lock, and the entries of each key that it serves. */
  private static final class Hold {
    final SessionLock lock;
    final Map<Key, Entries> entries = new HashMap<>();

    /** How often the thread has entered this lock together with others, by the call's keys. */
    final Map<Set<Key>, Integer> widenedCounts = new HashMap<>();

    /** The end that the lock has been given, or null for none. */
    Moment leaseEnd;

    Hold(SessionLock lock, Moment leaseEnd) {
      this.lock = lock;
      this.leaseEnd = leaseEnd;
    }

    int count(Key key) {
      return entries.containsKey(key) ? entries.get(key).count : 0;
    }

    List<Key> enteredKeys() {
      return entries.keySet().stream().filter(key -> count(key) > 0).toList();
    }

    /**
     * Makes the lock last as long as any entry needs it. Otherwise a call without a lease time
     * would lose the lock to that of an earlier call, and a lease time would never end after such a
     * call.
     */
    void fitLifetime(List<CompletableFuture<?>> changes) {
      List<Entries> entered = enteredKeys().stream().map(entries::get).toList();
      Moment needed =
          entered.stream().anyMatch(each -> each.firstUnlimited > 0)
              ? null
              : entered.stream().map(each -> each.leaseEnd).reduce(Moment::orLater).orElseThrow();
      if (!Objects.equals(needed, leaseEnd) && lock.isHeld()) {
        leaseEnd = needed;
        changes.add(lock.setLeaseEnd(needed));
      }
    }
  }

  /** What a call must do outside the monitor: await the server's confirmations, and release. */
  record Effects(List<CompletableFuture<?>> changes, List<SessionLock> unused) {
    Effects() {
      this(new ArrayList<>(), new ArrayList<>());
    }
  }

  private static final int LOST_KEYS_MAX = 1_024;

  private final Monitor monitor;

  /** Includes lost holds that their thread has to unlock or check, until it has. */
  private final Map<Key, Hold> current = new HashMap<>();

  /** In the order of their loss. */
  private final Map<Key, Hold> lost = new LinkedHashMap<>();

  /** The lost lock of each call that {@link #abandonIfPartlyLost} has undone, in that order. */
  private final Map<Set<Key>, SessionLock> abandoned = new LinkedHashMap<>();

  Holds(Monitor monitor) {
    this.monitor = monitor;
  }

  /**
   * Returns the lock that already covers each key, for the keys that have one.
   *
   * @throws LockLostException if the thread is still inside a hold that it has lost
   */
  Map<Key, SessionLock> reenterable(List<Key> keys) {
    var locks = new HashMap<Key, SessionLock>();
    LockLostException loss = null;
    for (Key key : keys) {
      Hold hold = covering(key);
      if (hold == null) {
        continue;
      }
      if (hold.lock.isHeld()) {
        locks.put(key, hold.lock);
        continue;
      }
      retire(hold);
      // A new lock would let nested code continue on what its caller has read under the lost one.
      // With a lease time, a nested call cannot be told from the thread's next task.
      if (!hold.lock.endsByItself()) {
        loss = hold.lock.loss();
      }
    }
    if (loss != null) {
      throw loss;
    }
    return locks;
  }

  /**
   * Counts an entry of each key, with the result of {@link #reenterable} and, if that has left some
   * keys, a new lock for them. Returns null, and counts nothing, if one of the former was lost in
   * between. A null {@code leaseTime} means no limit.
   */
  Effects enter(
      List<Key> keys, Map<Key, SessionLock> reentered, SessionLock acquired, Duration leaseTime) {
    if (!reentered.values().stream().allMatch(SessionLock::isHeld)) {
      return null;
    }
    Moment end = leaseTime == null ? null : Moment.now().plus(Moment.toMs("leaseTime", leaseTime));
    Hold added = acquired == null ? null : new Hold(acquired, end);
    for (Key key : keys) {
      Hold hold = reentered.containsKey(key) ? covering(key) : added;
      hold.entries.computeIfAbsent(key, same -> new Entries()).add(end);
      current.put(key, hold);
    }
    if (keys.size() > 1) {
      countWidened(keys);
    }
    if (added != null) {
      acquired.onLost(loss -> monitor.run(() -> retireIfAbandoned(added)));
    }
    var effects = new Effects();
    reentered.keySet().forEach(key -> current.get(key).fitLifetime(effects.changes));
    return effects;
  }

  private void countWidened(List<Key> keys) {
    abandoned.remove(Set.copyOf(keys));
    List<Hold> holds = keys.stream().map(current::get).distinct().toList();
    if (holds.size() > 1) {
      holds.forEach(hold -> hold.widenedCounts.merge(Set.copyOf(keys), 1, Integer::sum));
    }
  }

  /**
   * Undoes the calls that have entered the keys with several locks, of which only some are lost. A
   * thread that has seen the loss often does not unlock, and the others would then stay held.
   */
  private void abandonIfPartlyLost(List<Key> keys) {
    for (List<SessionLock> locks = locks(keys); locks != null; locks = locks(keys)) {
      SessionLock lostLock = locks.stream().filter(SessionLock::isLost).findAny().orElse(null);
      boolean isPartlyLost = lostLock != null && locks.stream().anyMatch(SessionLock::isHeld);
      Set<Key> call = Set.copyOf(keys);
      if (!isPartlyLost
          || !keys.stream().allMatch(key -> entered(key).widenedCounts.containsKey(call))) {
        return;
      }
      leave(keys).unused().forEach(SessionLock::startRelease);
      abandoned.put(call, lostLock);
      if (abandoned.size() > LOST_KEYS_MAX) {
        abandoned.remove(abandoned.keySet().iterator().next());
      }
    }
  }

  /** Returns the lost lock that has ended the thread's calls with these keys, or null. */
  SessionLock abandonedFor(List<Key> keys) {
    // The thread may have locked the lost names again, one by one.
    return peekCount(keys) > 0 ? null : abandoned.get(Set.copyOf(keys));
  }

  /** Releases the lost locks of keys that the thread is about to acquire again. */
  void releaseLost(List<Key> keys) {
    for (Key key : keys) {
      Hold hold = lost.get(key);
      // A closing client keeps its locks until their work has stopped, which may be this call's.
      if (hold != null && !hold.lock.session.hasEnded()) {
        hold.lock.startRelease();
      }
    }
  }

  /** Returns the lowest count of the keys. This is the calling thread's check for a loss. */
  int count(List<Key> keys) {
    keys.forEach(this::retireIfLost);
    if (keys.size() > 1) {
      abandonIfPartlyLost(keys);
    }
    return peekCount(keys);
  }

  /** Like {@link #count}, for the keys of any thread. */
  int peekCount(List<Key> keys) {
    int count = Integer.MAX_VALUE;
    for (Key key : keys) {
      Hold hold = current.get(key);
      count = Math.min(count, hold != null && hold.lock.isHeld() ? hold.count(key) : 0);
    }
    return count;
  }

  /** Returns the locks that the thread has entered the keys with, or null if it has not. */
  List<SessionLock> locks(List<Key> keys) {
    var locks = new ArrayList<SessionLock>();
    for (Key key : keys) {
      Hold hold = entered(key);
      if (hold == null) {
        return null;
      }
      locks.add(hold.lock);
    }
    return locks.stream().distinct().toList();
  }

  /**
   * Undoes an entry of keys that have {@link #locks}, unless the loss of one has been forgotten.
   */
  Effects leave(List<Key> all) {
    List<Key> keys = all.stream().filter(key -> entered(key) != null).toList();
    List<Hold> holds = keys.stream().map(this::entered).toList();
    keys.forEach(this::retireIfLost);
    for (int i = 0; i < keys.size(); i++) {
      holds.get(i).entries.get(keys.get(i)).removeLatest();
    }
    var effects = new Effects();
    for (Hold hold : holds.stream().distinct().toList()) {
      if (!hold.widenedCounts.isEmpty()) {
        hold.widenedCounts.computeIfPresent(
            Set.copyOf(all), (call, count) -> count > 1 ? count - 1 : null);
      }
      if (hold.enteredKeys().isEmpty()) {
        forget(hold);
        effects.unused.add(hold.lock);
      } else {
        hold.fitLifetime(effects.changes);
        downgradeIfOnlyRead(hold, effects.changes);
      }
    }
    return effects;
  }

  private void downgradeIfOnlyRead(Hold hold, List<CompletableFuture<?>> changes) {
    List<Key> entered = hold.enteredKeys();
    boolean isOnlyRead = entered.stream().allMatch(key -> key.mode == Mode.SHARED);
    SessionLock lock = hold.lock;
    // The server cannot convert several names [P-42], so such a lock stays exclusive.
    if (isOnlyRead && lock.mode() == Mode.EXCLUSIVE && lock.grants().size() == 1 && lock.isHeld()) {
      current.remove(entered.get(0).as(Mode.EXCLUSIVE), hold);
      changes.add(lock.downgrade());
    }
  }

  /** As in the JDK, a writer may also read. */
  private Hold covering(Key key) {
    Hold hold = current.get(key);
    return hold == null && key.mode == Mode.SHARED ? current.get(key.as(Mode.EXCLUSIVE)) : hold;
  }

  /** Returns the innermost hold that has an entry of the key, which may be lost, or null. */
  private Hold entered(Key key) {
    for (Hold hold : new Hold[] {current.get(key), lost.get(key)}) {
      if (hold != null && hold.count(key) > 0) {
        return hold;
      }
    }
    return null;
  }

  private void retireIfLost(Key key) {
    Hold hold = current.get(key);
    if (hold != null && !hold.lock.isHeld()) {
      retire(hold);
    }
  }

  private void retireIfAbandoned(Hold hold) {
    if (hold.lock.endsByItself() || !hold.lock.hasLiveThread()) {
      retire(hold);
    }
  }

  private void retire(Hold hold) {
    for (Key key : hold.entries.keySet()) {
      boolean wasCurrent = current.remove(key, hold);
      if (wasCurrent && hold.count(key) > 0) {
        lost.remove(key);
        lost.put(key, hold);
      }
    }
    while (lost.size() > LOST_KEYS_MAX) {
      lost.remove(lost.keySet().iterator().next());
    }
  }

  private void forget(Hold hold) {
    for (Key key : hold.entries.keySet()) {
      current.remove(key, hold);
      lost.remove(key, hold);
    }
  }
}
