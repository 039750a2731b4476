package distrilock;

import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Lock;

/**
 * A fair, reentrant {@link Lock} without conditions, whose other methods follow Redisson's {@code
 * RLock}. See {@link LockClient#asLock(LockRequest)}.
 *
 * <pre>{@code
 * FencedLock lock = client.asLock("invoice/42");
 * if (lock.tryLock(5, 30, TimeUnit.SECONDS)) {
 *   try {
 *     rebill(lock.held().token());
 *   } finally {
 *     lock.unlock();
 *   }
 * }
 * }</pre>
 *
 * <p>A thread that has lost the lock no longer holds it, and acquires it anew, with a higher token.
 * There is one exception. A lock without a lease time must be unlocked or checked, so a thread that
 * has done neither is still inside the lost hold. Reentering then throws {@link LockLostException},
 * once.
 */
public interface FencedLock extends Lock {
  /**
   * Waits for the lock, which then ends after {@code leaseTime} unless you unlock it sooner. A
   * negative time or zero means no limit. A lock that is entered several times lasts as long as any
   * of those calls has asked for.
   */
  void lock(long leaseTime, TimeUnit unit);

  /** Like {@link #lock(long, TimeUnit)}, but an interrupt withdraws the request. */
  void lockInterruptibly(long leaseTime, TimeUnit unit) throws InterruptedException;

  /** Like {@link #lockInterruptibly(long, TimeUnit)}, but returns false after {@code waitTime}. */
  boolean tryLock(long waitTime, long leaseTime, TimeUnit unit) throws InterruptedException;

  /**
   * Undoes one call of {@code lock}. The last one releases the lock.
   *
   * @throws IllegalMonitorStateException if this thread does not hold the lock. After a loss, the
   *     cause is a {@link LockLostException}.
   */
  @Override
  void unlock();

  /**
   * Returns this thread's lock, for its fencing token and to learn of a loss. Do not release it.
   *
   * @throws LockLostException if this thread has lost the lock
   * @throws IllegalMonitorStateException if this thread has not locked, or has unlocked since
   */
  HeldLock held();

  /** Returns how often this thread has locked and not unlocked, or 0 after a loss. Does no I/O. */
  int getHoldCount();

  /** Does no I/O but reads the clock, so the result is correct right after the JVM was paused. */
  default boolean isHeldByCurrentThread() {
    return getHoldCount() > 0;
  }

  /** Whether the thread with this {@link Thread#getId} holds the lock through this client. */
  boolean isHeldByThread(long threadId);

  /** Whether any client holds the lock in this mode. That may be out of date when you read it. */
  boolean isLocked();

  /**
   * Returns the milliseconds until the lock expires, whoever holds it: -1 if it lasts as long as
   * its holder, and -2 if nobody holds it.
   */
  long remainTimeToLive();

  /**
   * Breaks the lock of every holder in this mode, and returns whether there was one. The holders
   * are notified, but may still be running.
   *
   * @throws AccessDeniedException without the {@code break} permission
   */
  boolean forceUnlock();

  /** Returns the name, or the first of several. */
  String getName();
}
