package distrilock;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * A granted lock, which any thread may use. The client keeps it through reconnects, restarts and
 * failovers. If it cannot, it reports the loss before the server can grant the lock to someone
 * else, and never reacquires it.
 */
public interface HeldLock extends Granted, AutoCloseable {
  /** Does no I/O but reads the clock, so the result is correct right after the JVM was paused. */
  boolean isHeld();

  /** Throws {@link LockLostException} with the reason, unless the lock {@link #isHeld}. */
  void checkHeld();

  /**
   * Calls a listener when the lock is lost, or now if it has been. All listeners of a client share
   * one thread, so they must not block.
   */
  void onLost(Consumer<LockLostException> listener);

  /**
   * Stops the automatic renewal, and makes the lock expire after {@code ttl} (at least 100 ms)
   * unless you {@link #renew} it.
   *
   * @throws LockLostException if the lock has ended
   */
  void expireAfter(Duration ttl);

  /**
   * Restarts the lock's TTL now, if it has one.
   *
   * @throws LockLostException if the lock has ended
   */
  void renew();

  /**
   * Frees the lock, and waits for the server to confirm that. After 2 s, the release continues in
   * the background. You may call this more than once, and from an interrupted thread.
   *
   * @throws LockLostException if the lock had been lost
   */
  void release();

  /** Like {@link #release}, but does not block. The future waits until the lock has ended. */
  CompletableFuture<Void> releaseAsync();

  /** Calls {@link #release}. */
  @Override
  default void close() {
    release();
  }
}
