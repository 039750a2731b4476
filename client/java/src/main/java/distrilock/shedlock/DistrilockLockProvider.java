package distrilock.shedlock;

import distrilock.Lease;
import distrilock.LockBusyException;
import distrilock.LockClient;
import distrilock.LockLostException;
import distrilock.LockRequest;
import distrilock.UnavailableException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Optional;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * Stores ShedLock's locks as leases. As with other providers, a lock ends after {@code
 * lockAtMostFor} unless it is extended, whether or not its task is still running.
 */
public final class DistrilockLockProvider implements ExtensibleLockProvider {
  private final LockClient client;
  private final String prefix;

  /** Locks {@code shedlock/} followed by the task's name. */
  public DistrilockLockProvider(LockClient client) {
    this(client, "shedlock/");
  }

  /** Locks {@code prefix} followed by the task's name. */
  public DistrilockLockProvider(LockClient client, String prefix) {
    this.client = client;
    this.prefix = prefix;
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    var request =
        LockRequest.of(prefix + configuration.getName())
            .ttl(configuration.getLockAtMostFor())
            .maxWait(Duration.ZERO);
    try {
      return Optional.of(new LeasedLock(client.lease(request), configuration));
    } catch (LockBusyException e) {
      return Optional.empty();
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      return Optional.empty();
    }
  }

  private static final class LeasedLock extends AbstractSimpleLock {
    private final Lease lease;

    LeasedLock(Lease lease, LockConfiguration configuration) {
      super(configuration);
      this.lease = lease;
    }

    @Override
    protected void doUnlock() {
      Duration rest =
          Duration.between(ClockProvider.now(), lockConfiguration.getLockAtLeastUntil());
      try {
        if (rest.toMillis() > 0) {
          lease.renew(rest);
        } else {
          lease.close();
        }
      } catch (LockLostException e) {
        // ShedLock unlocks in a finally block, where an exception would replace the task's result.
        System.getLogger("distrilock")
            .log(Level.WARNING, "A task outlasted its lock. Check lockAtMostFor.", e);
      } catch (UnavailableException e) {
        System.getLogger("distrilock")
            .log(Level.WARNING, "Cannot unlock " + lease + ". It ends after lockAtMostFor.", e);
      }
    }

    @Override
    protected Optional<SimpleLock> doExtend(LockConfiguration configuration) {
      try {
        lease.renew(configuration.getLockAtMostFor());
        return Optional.of(new LeasedLock(lease, configuration));
      } catch (LockLostException e) {
        return Optional.empty();
      }
    }
  }
}
