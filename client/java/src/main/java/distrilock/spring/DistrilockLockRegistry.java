package distrilock.spring;

import distrilock.FencedLock;
import distrilock.InvalidRequestException;
import distrilock.LockClient;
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
      lock(toLeaseNanos(ttl), TimeUnit.NANOSECONDS);
    }

    @Override
    public boolean tryLock(Duration wait, Duration ttl) throws InterruptedException {
      return tryLock(TimeUnit.NANOSECONDS.convert(wait), toLeaseNanos(ttl), TimeUnit.NANOSECONDS);
    }

    /** Returns 0 for no limit. */
    private long toLeaseNanos(Duration ttl) {
      if (renewsAutomatically) {
        return 0;
      }
      if (ttl.isZero() || ttl.isNegative()) {
        throw cannotAcquire(new InvalidRequestException("ttl must be positive, but is " + ttl));
      }
      return TimeUnit.NANOSECONDS.convert(ttl);
    }
  }
}
