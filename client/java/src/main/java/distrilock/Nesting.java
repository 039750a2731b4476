package distrilock;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Tracks which thread holds which names, to handle nested requests. Requires the monitor. */
final class Nesting {
  private record Key(Thread thread, String name) {}

  private final Map<Key, List<SessionLock>> held = new HashMap<>();
  private final Map<Thread, Set<SessionLock>> byThread = new HashMap<>();

  void add(Thread thread, SessionLock lock) {
    byThread.computeIfAbsent(thread, key -> new LinkedHashSet<>()).add(lock);
    for (Grant grant : lock.grants()) {
      held.computeIfAbsent(new Key(thread, grant.name()), key -> new ArrayList<>(1)).add(lock);
    }
  }

  void remove(Thread thread, SessionLock lock) {
    byThread.computeIfPresent(
        thread, (key, locks) -> locks.remove(lock) && locks.isEmpty() ? null : locks);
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

  /**
   * Lists up to {@code limit} locks of a thread for the server's deadlock detection [P-195], or
   * returns null if there are none. A lock with a lease time ends without its thread, so it proves
   * nothing.
   */
  List<?> describe(Thread thread, long limit, boolean mayProve) {
    Set<SessionLock> locks = byThread.get(thread);
    if (locks == null || limit == 0) {
      return null;
    }
    var described = new ArrayList<Map<String, Object>>();
    for (SessionLock lock : locks.stream().limit(limit).toList()) {
      boolean isProven = mayProve && !lock.endsByItself();
      described.add(Json.object("session", lock.session.id(), "lock", lock.id, "proven", isProven));
    }
    return described;
  }

  private boolean holdsBlockingLock(Thread thread, String name) {
    List<SessionLock> locks = held.get(new Key(thread, name));
    return locks != null && locks.stream().anyMatch(lock -> lock.mode() != Mode.NULL);
  }
}
