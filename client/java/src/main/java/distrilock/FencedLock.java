package distrilock;

import java.util.concurrent.locks.Lock;

/**
 * A fair, reentrant {@link Lock} without conditions. See {@link LockClient#asLock(LockRequest)}.
 * After a loss, reentering and the last {@code unlock} throw {@link LockLostException}.
 */
public interface FencedLock extends Lock {
  /**
   * Returns this thread's lock, for its fencing token and to learn of a loss. Do not release it.
   *
   * @throws IllegalMonitorStateException if this thread has not locked, or has unlocked since
   */
  HeldLock held();
}
