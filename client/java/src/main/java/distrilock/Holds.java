package distrilock;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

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

  /** A granted lock, and the count of each key that it serves. */
  private record Hold(SessionLock lock, Map<Key, Integer> counts) {
    int count(Key key) {
      return counts.getOrDefault(key, 0);
    }

    List<Key> enteredKeys() {
      return counts.keySet().stream().filter(key -> count(key) > 0).toList();
    }
  }

  private static final int LOST_KEYS_MAX = 1_024;

  private final Monitor monitor;

  /** Includes lost holds that their thread has to unlock or check, until it has. */
  private final Map<Key, Hold> current = new HashMap<>();

  /** In the order of their loss. */
  private final Map<Key, Hold> lost = new LinkedHashMap<>();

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
   * keys, a new lock for them. Returns false, and counts nothing, if one of the former was lost in
   * between.
   */
  boolean enter(List<Key> keys, Map<Key, SessionLock> reentered, SessionLock acquired) {
    if (!reentered.values().stream().allMatch(SessionLock::isHeld)) {
      return false;
    }
    Hold added = acquired == null ? null : new Hold(acquired, new HashMap<>());
    for (Key key : keys) {
      Hold hold = reentered.containsKey(key) ? covering(key) : added;
      hold.counts.merge(key, 1, Integer::sum);
      current.put(key, hold);
    }
    if (added != null) {
      acquired.onLost(loss -> monitor.run(() -> retireIfAbandoned(added)));
    }
    return true;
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

  /** Undoes an entry of keys that have {@link #locks}, and returns the locks to release. */
  List<SessionLock> leave(List<Key> keys) {
    keys.forEach(this::retireIfLost);
    var unused = new ArrayList<SessionLock>();
    for (Key key : keys) {
      Hold hold = entered(key);
      hold.counts.merge(key, -1, Integer::sum);
      List<Key> remaining = hold.enteredKeys();
      if (remaining.isEmpty()) {
        forget(hold);
        unused.add(hold.lock);
      } else if (remaining.equals(List.of(key.as(Mode.SHARED))) && key.mode == Mode.EXCLUSIVE) {
        downgrade(hold, key);
      }
    }
    return unused;
  }

  private void downgrade(Hold hold, Key writer) {
    // The server cannot convert several names [P-42], so such a lock stays exclusive.
    if (hold.lock.grants().size() == 1 && hold.lock.isHeld()) {
      current.remove(writer, hold);
      hold.lock.downgrade();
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
    for (Key key : hold.counts.keySet()) {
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
    for (Key key : hold.counts.keySet()) {
      current.remove(key, hold);
      lost.remove(key, hold);
    }
  }
}
