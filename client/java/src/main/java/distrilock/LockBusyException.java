package distrilock;

import java.time.Duration;
import java.util.List;
import java.util.Optional;

/** Someone else has the lock, and the request did not wait or has reached its {@code maxWait}. */
public class LockBusyException extends LockException {
  private final List<Party> blockedBy;
  private final long retryAfterMs;

  public LockBusyException(String message) {
    this("BUSY", message, List.of());
  }

  public LockBusyException(String code, String message, List<Party> blockedBy) {
    this(code, message, blockedBy, 0);
  }

  /** A {@code retryAfterMs} of 0 means that the time is unknown. */
  LockBusyException(String code, String message, List<Party> blockedBy, long retryAfterMs) {
    super(code, message, null);
    this.retryAfterMs = retryAfterMs;
    this.blockedBy = List.copyOf(blockedBy);
  }

  /** Returns up to 8 conflicting holders and waiters, holders first. */
  public List<Party> blockedBy() {
    return blockedBy;
  }

  /**
   * Returns the time after which a retry can succeed, if minimum holds ({@link
   * LockRequest#atLeast}) are what blocks the request. Another client may still be faster.
   */
  public Optional<Duration> retryAfter() {
    return retryAfterMs > 0 ? Optional.of(Duration.ofMillis(retryAfterMs)) : Optional.empty();
  }

  @Override
  LockException copy() {
    return new LockBusyException(code(), getMessage(), blockedBy, retryAfterMs);
  }
}
