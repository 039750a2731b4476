package distrilock;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/**
 * The mutex that guards a client's sessions and locks, and the client's timer. Nothing blocks or
 * calls the application while it holds the mutex, so a stuck network cannot delay the report of a
 * loss. Unlike {@code synchronized}, it does not pin a virtual thread.
 */
final class Monitor {
  private final ReentrantLock mutex = new ReentrantLock();
  private final ScheduledThreadPoolExecutor timer =
      new ScheduledThreadPoolExecutor(1, Threads.factory("timer"));
  private List<Runnable> deferred;

  Monitor() {
    timer.setRemoveOnCancelPolicy(true);
    timer.setKeepAliveTime(1, TimeUnit.SECONDS);
    timer.allowCoreThreadTimeOut(true);
  }

  void run(Runnable action) {
    mutex.lock();
    try {
      action.run();
    } finally {
      unlock();
    }
  }

  <T> T get(Supplier<T> action) {
    mutex.lock();
    try {
      return action.get();
    } finally {
      unlock();
    }
  }

  /** Defers an action that wakes a thread, which would otherwise block on the mutex at once. */
  void afterUnlock(Runnable action) {
    checkHeld();
    if (deferred == null) {
      deferred = new ArrayList<>();
    }
    deferred.add(action);
  }

  /** Runs an action under the mutex later. It may still run just after it has been cancelled. */
  Future<?> schedule(long delayMs, Runnable action) {
    Runnable task =
        () -> {
          try {
            run(action);
          } catch (RuntimeException | Error e) {
            Threads.warn("Internal error in a timer.", e);
          }
        };
    return timer.schedule(task, delayMs, TimeUnit.MILLISECONDS);
  }

  /** Cancels a timer, which may be null. */
  static void cancel(Future<?> timer) {
    if (timer != null) {
      timer.cancel(false);
    }
  }

  void checkHeld() {
    if (!mutex.isHeldByCurrentThread()) {
      throw new AssertionError("The caller must hold the client's monitor.");
    }
  }

  private void unlock() {
    List<Runnable> actions = null;
    if (mutex.getHoldCount() == 1) {
      actions = deferred;
      deferred = null;
    }
    mutex.unlock();
    if (actions != null) {
      actions.forEach(Runnable::run);
    }
  }
}
