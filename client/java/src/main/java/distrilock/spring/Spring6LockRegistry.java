package distrilock.spring;

import distrilock.FencedLock;
import distrilock.LockClient;
import java.util.concurrent.locks.Lock;
import org.springframework.integration.support.locks.ExpirableLockRegistry;
import org.springframework.integration.support.locks.RenewableLockRegistry;

/** The {@link DistrilockLockRegistry} for Spring Integration 6, which Spring Boot 3 uses. */
@SuppressWarnings("rawtypes") // These interfaces have no type parameter in version 6.
public final class Spring6LockRegistry extends AbstractLockRegistry
    implements ExpirableLockRegistry, RenewableLockRegistry {
  /** Locks {@code prefix} followed by the key. */
  public Spring6LockRegistry(LockClient client, String prefix) {
    super(client, prefix);
  }

  @Override
  public Lock obtain(Object key) {
    return lockFor(key);
  }

  @Override
  RegistryLock newLock(String name, FencedLock lock) {
    return new RegistryLock(name, lock);
  }
}
