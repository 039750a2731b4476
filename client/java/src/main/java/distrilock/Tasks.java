package distrilock;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * The threads and the clock of all clients. The threads are daemons, and exit when idle. The common
 * pool is avoided, because an application that fills it would delay renewals and loss signals.
 */
final class Tasks {
  static final System.Logger LOG = System.getLogger("distrilock");
  static final ExecutorService POOL = Executors.newCachedThreadPool(Tasks::daemon);
  private static final ScheduledThreadPoolExecutor TIMER =
      new ScheduledThreadPoolExecutor(1, Tasks::daemon);
  private static final long ORIGIN_NANOS = System.nanoTime();

  static {
    TIMER.setRemoveOnCancelPolicy(true);
    TIMER.setKeepAliveTime(1, TimeUnit.MINUTES);
    TIMER.allowCoreThreadTimeOut(true);
  }

  private Tasks() {}

  /** Reads the steady clock, which starts at 0. */
  static long nowMs() {
    return TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - ORIGIN_NANOS);
  }

  /** Runs a task, which may block, after a delay. */
  static Future<?> after(long delayMs, Runnable task) {
    return TIMER.schedule(() -> POOL.execute(task), delayMs, TimeUnit.MILLISECONDS);
  }

  /** Returns whether the future has completed in time. */
  static boolean await(Future<?> future, long timeoutMs) throws InterruptedException {
    try {
      future.get(timeoutMs, TimeUnit.MILLISECONDS);
      return true;
    } catch (ExecutionException | TimeoutException e) {
      return future.isDone();
    }
  }

  /** Like {@link #await}, but leaves an interrupt pending for the caller. */
  static boolean awaitUninterruptibly(Future<?> future, long timeoutMs) {
    long untilMs = nowMs() + timeoutMs;
    return uninterruptibly(() -> await(future, untilMs - nowMs()));
  }

  static void sleepUninterruptibly(long durationMs) {
    awaitUninterruptibly(new CompletableFuture<>(), durationMs);
  }

  interface Interruptible<T> {
    T call() throws InterruptedException;
  }

  /** Repeats an action until it is not interrupted, and then restores the interrupt status. */
  static <T> T uninterruptibly(Interruptible<T> action) {
    boolean interrupted = false;
    try {
      while (true) {
        try {
          return action.call();
        } catch (InterruptedException e) {
          interrupted = true;
        }
      }
    } finally {
      if (interrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  /** Returns a randomized pause that grows with each retry, up to half a second. */
  static long backoffMs(int retries) {
    long limitMs = 16L << Math.min(retries, 5);
    return ThreadLocalRandom.current().nextLong(limitMs / 2, limitMs);
  }

  private static Thread daemon(Runnable task) {
    var thread = new Thread(task, "distrilock");
    thread.setDaemon(true);
    return thread;
  }
}
