package distrilock.shedlock;

import distrilock.Lease;
import distrilock.LockBusyException;
import distrilock.LockClient;
import distrilock.LockException;
import distrilock.LockLostException;
import distrilock.LockNames;
import distrilock.LockRequest;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * Stores ShedLock's locks as leases. As with other providers, a lock ends after {@code
 * lockAtMostFor} unless it is extended, whether or not its task or its JVM is still running.
 */
public final class DistrilockLockProvider implements ExtensibleLockProvider {
  /** Keeps a lease from expiring between the renewal that sets its minimum hold and its release. */
  private static final Duration RELEASE_MARGIN = Duration.ofSeconds(5);

  private final LockClient client;
  private final String prefix;

  /** Locks {@code shedlock/} followed by the task's name. */
  public DistrilockLockProvider(LockClient client) {
    this(client, "shedlock/");
  }

  /** Locks {@code prefix} followed by the task's name, as {@link LockNames#forKey} returns it. */
  public DistrilockLockProvider(LockClient client, String prefix) {
    this.client = client;
    this.prefix = prefix;
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    var request =
        LockRequest.of(prefix + LockNames.forKey(configuration.getName()))
            .ttl(configuration.getLockAtMostFor())
            .maxWait(Duration.ZERO);
    try {
      return Optional.of(new LeasedLock(client.lease(request), configuration));
    } catch (LockBusyException e) {
      return Optional.empty();
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      return Optional.empty();
    } catch (LockException e) {
      throw forShedLock(e);
    }
  }

  private static RuntimeException forShedLock(LockException e) {
    return new net.javacrumbs.shedlock.support.LockException(e.getMessage(), e);
  }

  private static final class LeasedLock extends AbstractSimpleLock {
    private final Lease lease;

    LeasedLock(Lease lease, LockConfiguration configuration) {
      super(configuration);
      this.lease = lease;
    }

    /** ShedLock unlocks in a finally block, where an exception would replace the task's result. */
    @Override
    protected void doUnlock() {
      try {
        releaseAfter(
            Duration.between(ClockProvider.now(), lockConfiguration.getLockAtLeastUntil()));
      } catch (LockLostException e) {
        if (ClockProvider.now().isBefore(lockConfiguration.getLockAtMostUntil())) {
          warn("The server ended the " + lease + " before lockAtMostFor.", e);
        } else {
          warn("A task outlasted its " + lease + ". Check lockAtMostFor.", e);
        }
      } catch (LockException e) {
        warn("Cannot release the " + lease + ". It ends after lockAtMostFor.", e);
      }
    }

    /** A minimum hold ends as a release, whereas the server reports an expired lease as lost. */
    private void releaseAfter(Duration delay) {
      if (delay.toMillis() > 0) {
        try {
          lease.renew(delay.plus(RELEASE_MARGIN), delay);
        } catch (LockLostException e) {
          CompletableFuture.delayedExecutor(delay.toMillis(), TimeUnit.MILLISECONDS)
              .execute(this::endReservation);
          throw e;
        } catch (LockException e) {
          if (!e.code().equals("LIMIT")) {
            throw e;
          }
          lease.renew(delay); // The server allows no minimum hold of this length [P-100].
          return;
        }
      }
      lease.release();
    }

    /**
     * After a recovery, the server reserves the name for all of lockAtMostFor. It accepts a release
     * of the lost lease, but no minimum hold [P-198].
     */
    private void endReservation() {
      try {
        lease.release();
      } catch (LockLostException e) {
        // The unlock has reported the loss.
      } catch (LockException e) {
        warn("Cannot release the " + lease + ". It ends after lockAtMostFor.", e);
      }
    }

    @Override
    protected Optional<SimpleLock> doExtend(LockConfiguration configuration) {
      try {
        lease.renew(configuration.getLockAtMostFor());
        return Optional.of(new LeasedLock(lease, configuration));
      } catch (LockLostException e) {
        return Optional.empty();
      } catch (LockException e) {
        throw forShedLock(e);
      }
    }

    private static void warn(String message, LockException cause) {
      System.getLogger("distrilock").log(Level.WARNING, message, cause);
    }
  }
}
