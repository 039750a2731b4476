package distrilock;

import java.util.ArrayList;
import java.util.List;

/** Runs the application's work under a lock, and tracks the blocks that enclose each thread. */
final class Blocks {
  private static final ThreadLocal<List<SessionLock>> ENCLOSING =
      ThreadLocal.withInitial(ArrayList::new);

  private Blocks() {}

  /** Returns the locks of one client under which this thread is running work. */
  static List<SessionLock> enclosing(SessionPool pool) {
    List<SessionLock> locks = ENCLOSING.get();
    if (locks.isEmpty()) {
      return List.of();
    }
    return locks.stream().filter(lock -> lock.session.pool == pool).toList();
  }

  /** Like {@link #run}, and then releases the lock. */
  static <T, E extends Exception> T runAndRelease(SessionLock lock, LockClient.Work<T, E> work)
      throws E, InterruptedException {
    try (lock) {
      try {
        return run(lock, work);
      } catch (Exception | Error e) {
        if (!(e instanceof InterruptedException)) {
          lock.markFailed();
        }
        throw e;
      }
    }
  }

  /** Runs work, which a loss interrupts. That loss then replaces the work's result or exception. */
  static <T, E extends Exception> T run(SessionLock lock, LockClient.Work<T, E> work)
      throws E, InterruptedException {
    lock.enterBlock();
    ENCLOSING.get().add(lock);
    T result;
    try {
      result = work.run(lock);
    } catch (Exception e) {
      if (lock.isLost()) {
        throw new LockLostException(lock.loss().getMessage(), e);
      }
      throw e;
    } finally {
      leave(lock);
    }
    if (lock.isLost()) {
      throw lock.loss();
    }
    return result;
  }

  /** Clears the interrupt that reported the lock's loss, unless an enclosing block needs it too. */
  private static void leave(SessionLock lock) {
    List<SessionLock> enclosing = ENCLOSING.get();
    enclosing.remove(enclosing.size() - 1);
    if (lock.leaveBlock()) {
      Thread.interrupted();
    }
    for (SessionLock outer : enclosing) {
      if (lock.isLost() && outer.isLost()) {
        outer.interruptBlock();
      }
    }
  }
}
