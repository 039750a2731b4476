package distrilock;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;

/** Tracks which thread holds which names, to handle nested requests. Requires the monitor. */
final class Nesting {
  private record Key(Thread thread, String name) {}

  private final Map<Key, List<SessionLock>> held = new HashMap<>();

  void add(Thread thread, SessionLock lock) {
    for (Grant grant : lock.grants()) {
      held.computeIfAbsent(new Key(thread, grant.name()), key -> new ArrayList<>(1)).add(lock);
    }
  }

  void remove(Thread thread, SessionLock lock) {
    for (Grant grant : lock.grants()) {
      held.computeIfPresent(
          new Key(thread, grant.name()),
          (key, locks) -> locks.remove(lock) && locks.isEmpty() ? null : locks);
    }
  }

  /**
   * Returns an error if a request could wait for a lock of its own thread, and otherwise null. The
   * two need not conflict: the request would queue behind a third one that waits for that lock,
   * such as a writer between two readers. Contention is irrelevant, so that the application's tests
   * find the mistake.
   */
  DeadlockException check(Thread thread, LockRequest request) {
    if (request.isTry() || request.mode() == Mode.NULL) {
      return null;
    }
    int available = request.names.size();
    for (String name : request.names) {
      if (holdsBlockingLock(thread, name) && --available < request.neededNames()) {
        return new DeadlockException(
            ("Deadlock: this request could wait for the lock on \"%s\", which this thread holds."
                    + " Release it first, or acquire all slots in the outer call, in the strongest"
                    + " mode needed. A lock is reentrant only if both calls use asLock, with the"
                    + " same mode and slots.")
                .formatted(name));
      }
    }
    return null;
  }

  private boolean holdsBlockingLock(Thread thread, String name) {
    List<SessionLock> locks = held.get(new Key(thread, name));
    return locks != null && locks.stream().anyMatch(lock -> lock.mode() != Mode.NULL);
  }
}
