package distrilock.spring;

import distrilock.FencedLock;
import distrilock.HeldLock;
import distrilock.LockClient;
import distrilock.LockException;
import distrilock.LockNames;
import distrilock.LockRequest;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import java.util.WeakHashMap;
import java.util.function.Consumer;

/** What the registries for Spring Integration 6 and 7 share. Their interfaces are incompatible. */
abstract class AbstractLockRegistry {
  private final LockClient client;
  private final String prefix;

  /** The client counts the holds, so a lock object may be collected even while it is locked. */
  private final Map<String, WeakReference<RegistryLock>> locks = new WeakHashMap<>();

  AbstractLockRegistry(LockClient client, String prefix) {
    this.client = client;
    this.prefix = prefix;
  }

  abstract RegistryLock newLock(String name, FencedLock lock);

  final RegistryLock lockFor(Object key) {
    String name = prefix + LockNames.forKey(Objects.requireNonNull(key, "key").toString());
    synchronized (locks) {
      WeakReference<RegistryLock> cached = locks.remove(name);
      RegistryLock lock = cached == null ? null : cached.get();
      if (lock == null) {
        lock = newLock(name, client.asLock(LockRequest.of(name), this));
      }
      locks.put(lock.name, new WeakReference<>(lock));
      return lock;
    }
  }

  /** Has nothing to do, because the garbage collector removes unused locks. */
  public void expireUnusedOlderThan(long ageMs) {}

  /**
   * Confirms that this thread still holds the lock, and restarts its TTL if it has one.
   *
   * @throws IllegalMonitorStateException if this thread has not locked the key
   * @throws IllegalStateException if the lock was lost or cannot be renewed
   */
  public void renewLock(Object key) {
    renew(key, HeldLock::renew);
  }

  /** Like {@link #renewLock(Object)}, and makes the lock expire after {@code ttl}. */
  public void renewLock(Object key, Duration ttl) {
    renew(key, held -> held.expireAfter(ttl));
  }

  private void renew(Object key, Consumer<HeldLock> renewal) {
    try {
      renewal.accept(lockFor(key).held());
    } catch (LockException e) {
      throw new IllegalStateException("Cannot renew the lock: " + e.getMessage(), e);
    }
  }
}
