package distrilock.spring;

import distrilock.FencedLock;
import distrilock.LockClient;
import distrilock.LockException;
import distrilock.LockNames;
import java.time.Duration;
import java.util.concurrent.TimeUnit;
import org.springframework.integration.support.locks.DistributedLock;
import org.springframework.integration.support.locks.ExpirableLockRegistry;
import org.springframework.integration.support.locks.RenewableLockRegistry;
import org.springframework.scheduling.TaskScheduler;

/**
 * A lock registry for Spring Integration 7. Its locks are reentrant within the registry, and also
 * implement {@link FencedLock}. They last as long as the client's session, unless you pass a TTL.
 */
public final class DistrilockLockRegistry extends AbstractLockRegistry
    implements ExpirableLockRegistry<DistributedLock>, RenewableLockRegistry<DistributedLock> {
  private volatile boolean renewsAutomatically;

  /** Locks {@code prefix} followed by the key, as {@link LockNames#forKey} returns it. */
  public DistrilockLockRegistry(LockClient client, String prefix) {
    super(client, prefix);
  }

  @Override
  public DistributedLock obtain(Object key) {
    return (DistributedLock) lockFor(key);
  }

  /** Keeps locks beyond their TTL. The client's heartbeats do that, so the scheduler is unused. */
  @Override
  public void setRenewalTaskScheduler(TaskScheduler scheduler) {
    renewsAutomatically = scheduler != null;
  }

  @Override
  RegistryLock newLock(String name, FencedLock lock) {
    return new ExpiringLock(name, lock);
  }

  private final class ExpiringLock extends RegistryLock implements DistributedLock {
    ExpiringLock(String name, FencedLock lock) {
      super(name, lock);
    }

    @Override
    public void lock(Duration ttl) {
      lock();
      expireAfter(ttl);
    }

    @Override
    public boolean tryLock(Duration wait, Duration ttl) throws InterruptedException {
      boolean isLocked = tryLock(TimeUnit.NANOSECONDS.convert(wait), TimeUnit.NANOSECONDS);
      if (isLocked) {
        expireAfter(ttl);
      }
      return isLocked;
    }

    private void expireAfter(Duration ttl) {
      try {
        if (!renewsAutomatically) {
          held().expireAfter(ttl);
        }
      } catch (LockException e) {
        var failure = cannotAcquire(e);
        try {
          unlock();
        } catch (RuntimeException lost) {
          failure.addSuppressed(lost);
        }
        throw failure;
      }
    }
  }
}
