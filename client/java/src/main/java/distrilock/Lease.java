package distrilock;

import java.time.Duration;
import java.util.OptionalInt;

/**
 * A lock that belongs to a secret key instead of a client, so it can outlive the process or pass to
 * another. Nothing renews or monitors a lease. Its requests ignore interrupts, throw {@link
 * LockLostException} if it has ended, and throw {@link UnavailableException} after retrying for the
 * connect timeout.
 */
public interface Lease extends Granted {
  /** Returns what {@link LockClient#restoreLease} and {@link LockClient#startAttempt} need. */
  LeaseId id();

  /** Whether the call that returned this object has created the lease. */
  boolean isNew();

  /** Returns the number of the attempt that this object belongs to. */
  OptionalInt attempt();

  /**
   * Returns how much longer you may rely on the lease, with a safety margin. This does no I/O, so
   * it does not reflect what other processes or an operator have done.
   */
  Duration remaining();

  /**
   * Makes the lease last for {@code ttl} from now. If another holder of the key has changed the
   * lease since this object's last request, this only extends it.
   */
  void renew(Duration ttl);

  /** Also keeps the names locked for {@code atLeast} from now, even if you release the lease. */
  void renew(Duration ttl, Duration atLeast);

  /** Ends the lease. You may call this more than once. */
  void release();
}
