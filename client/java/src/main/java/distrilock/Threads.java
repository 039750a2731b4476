package distrilock;

import java.lang.System.Logger.Level;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Starts the client's threads, and waits without pinning a virtual thread. */
final class Threads {
  static final long BACKOFF_MS_MIN = 100;
  static final long BACKOFF_MS_MAX = 1_000;

  private Threads() {}

  static ThreadFactory factory(String role) {
    return task -> {
      var thread = new Thread(null, task, "distrilock-" + role, 0, false);
      thread.setDaemon(true);
      return thread;
    };
  }

  static Thread start(String role, Runnable task) {
    Thread thread = factory(role).newThread(task);
    thread.start();
    return thread;
  }

  /** Returns an executor with one thread, which exits when it is idle. */
  static Executor serial(String role) {
    return new ThreadPoolExecutor(
        0, 1, 1, TimeUnit.SECONDS, new LinkedBlockingQueue<>(), factory(role));
  }

  /** Returns the delay after an attempt, counted from 0. Jitter spreads out the clients. */
  static long backoffMs(int attempt) {
    long limitMs = Math.min(BACKOFF_MS_MIN << Math.min(attempt, 10), BACKOFF_MS_MAX);
    return limitMs / 2 + ThreadLocalRandom.current().nextLong(limitMs / 2);
  }

  /** Returns whether the future completes in time. An interrupt stays pending. */
  static boolean await(CompletableFuture<?> future, long timeoutMs) {
    Moment start = Moment.now();
    boolean isInterrupted = false;
    while (!future.isDone() && start.elapsedMs() < timeoutMs) {
      try {
        future.get(timeoutMs - start.elapsedMs(), TimeUnit.MILLISECONDS);
      } catch (InterruptedException e) {
        isInterrupted = true;
      } catch (ExecutionException | TimeoutException e) {
        break; // The caller reads the outcome from the future.
      }
    }
    if (isInterrupted) {
      Thread.currentThread().interrupt();
    }
    return future.isDone();
  }

  static void checkInterrupt() throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
  }

  /** Whether a thread has ended, or has called {@code System.exit}, which never returns. */
  static boolean hasStopped(Thread thread) {
    for (StackTraceElement frame : thread.getStackTrace()) {
      if (frame.getClassName().equals("java.lang.Runtime")
          && frame.getMethodName().equals("exit")) {
        return true;
      }
    }
    return !thread.isAlive();
  }

  /** Logs a problem that no call can throw. The cause may be null. */
  static void warn(String message, Throwable cause) {
    if (!isExiting()) {
      System.getLogger("distrilock").log(Level.WARNING, message, cause);
      return;
    }
    // Logging frameworks remove their handlers in a shutdown hook, which runs beside ours.
    System.err.println("distrilock: " + message + (cause == null ? "" : " (" + cause + ")"));
  }

  /** Whether the JVM is running its shutdown hooks, during which it refuses to change them. */
  private static boolean isExiting() {
    try {
      Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
      return false;
    } catch (IllegalStateException e) {
      return true;
    }
  }
}
