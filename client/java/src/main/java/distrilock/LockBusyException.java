package distrilock;

import java.util.List;

/** Someone else has the lock, and the request did not wait or has reached its {@code maxWait}. */
public class LockBusyException extends LockException {
  private final List<Party> blockedBy;

  public LockBusyException(String message) {
    this("BUSY", message, List.of());
  }

  public LockBusyException(String code, String message, List<Party> blockedBy) {
    super(code, message, null);
    this.blockedBy = List.copyOf(blockedBy);
  }

  /** Returns up to 8 conflicting holders and waiters, holders first. */
  public List<Party> blockedBy() {
    return blockedBy;
  }
}
