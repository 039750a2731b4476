package distrilock;

import java.util.Map;
import java.util.OptionalInt;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Consumer;

/**
 * A lock that is renewed in the background until you close it. It is not reentrant, and any thread
 * may use it.
 */
public final class HeldLock implements AutoCloseable {
  /** Bounds how long a lock with a long TTL takes to notice that an operator has broken it. */
  private static final long RENEWAL_INTERVAL_MS_MAX = 10_000;

  /** How long to wait for the release of a lost lock, whose server is probably unreachable. */
  private static final long DISCARD_MS = 1_000;

  /** How long a closing client waits for another thread to leave its critical section. */
  private static final long STOP_MS = 2_000;

  private enum State {
    HELD,
    LOST,
    CLOSED
  }

  final Lease lease;
  private final Consumer<HeldLock> onEnd;
  private final CompletableFuture<LockLostException> loss = new CompletableFuture<>();
  private final CompletableFuture<Void> closed = new CompletableFuture<>();

  // Guarded by this, which is never held during I/O.
  private State state = State.HELD;
  private long validUntilMs;
  private Future<?> renewal;
  private Future<?> expiry;
  private RuntimeException renewalError;
  private Thread worker;

  /** The thread that will close the lock when its critical section ends, if known. */
  private Thread owner;

  HeldLock(Lease lease, Consumer<HeldLock> onEnd) {
    this.lease = lease;
    this.onEnd = onEnd;
  }

  /** Returns the name, or the first of several. */
  public String name() {
    return lease.name();
  }

  /** Returns the fencing token of {@link #name}. Pass it to the resource that the lock protects. */
  public long token() {
    return lease.token();
  }

  /** Returns the fencing token of each name. */
  public Map<String, Long> tokens() {
    return lease.tokens();
  }

  /** Returns the slot of a semaphore, numbered from 0. Each slot has its own token sequence. */
  public OptionalInt slot() {
    return lease.slot();
  }

  /**
   * Returns whether you may rely on the lock. It reads the clock, so it is right after a pause too.
   */
  public synchronized boolean isHeld() {
    expireIfDue();
    return state == State.HELD;
  }

  /** Throws {@link LockLostException} unless the lock {@linkplain #isHeld is held}. */
  public void checkHeld() {
    if (isHeld()) {
      return;
    }
    LockLostException cause = loss.getNow(null);
    // Always a new exception, because try-with-resources cannot suppress one with itself.
    throw cause == null
        ? new LockLostException("Lock " + this + " was released.", null)
        : new LockLostException(cause.getMessage(), cause.getCause());
  }

  /**
   * Calls the listener in a background thread if the lock is lost, or already was. If renewals
   * fail, that is before the server can grant the lock again. A break is noticed by the next
   * renewal.
   */
  public void onLost(Consumer<? super LockLostException> listener) {
    loss.thenAccept(error -> Tasks.POOL.execute(() -> listener.accept(error)));
  }

  /**
   * Releases the lock. Further calls do nothing. If no server responds within the connect timeout,
   * this logs a warning, and the lock expires with its TTL.
   *
   * @throws LockLostException if the lock was lost
   */
  @Override
  public void close() {
    boolean wasHeld;
    synchronized (this) {
      if (state == State.CLOSED) {
        return;
      }
      wasHeld = isHeld();
      end(State.CLOSED);
    }
    try {
      if (wasHeld) {
        lease.close();
      } else {
        Tasks.awaitUninterruptibly(discard(), DISCARD_MS);
        checkHeld();
      }
    } finally {
      closed.complete(null);
    }
  }

  @Override
  public String toString() {
    return lease.toString();
  }

  /** Releases a lost lock in the background, in case the server still has it. */
  private Future<?> discard() {
    return Tasks.POOL.submit(lease::close);
  }

  /** Records that this thread enters its critical section, or throws if the lock is lost. */
  synchronized void bindToThread() {
    checkHeld();
    owner = Thread.currentThread();
  }

  /**
   * Gives the lock up because the client is closing, and returns what to wait for. On SIGTERM,
   * Spring closes the client while other threads still run, so they must release their own locks.
   */
  synchronized Future<?> abandon() {
    lose("the client was closed", null);
    if (owner == null || owner == Thread.currentThread()) {
      return discard();
    }
    return Tasks.POOL.submit(() -> Tasks.awaitUninterruptibly(closed, STOP_MS));
  }

  /** Runs work in this thread, and interrupts it if the lock is lost. */
  <T, E extends Exception> T guard(LockClient.Work<T, E> work) throws E, InterruptedException {
    synchronized (this) {
      bindToThread();
      worker = Thread.currentThread();
    }
    try {
      return work.run(this);
    } catch (Exception e) {
      if (isHeld() || !loss.isDone()) {
        throw e;
      }
      throw new LockLostException(loss.join().getMessage(), e);
    } finally {
      synchronized (this) {
        worker = null;
        if (loss.isDone()) {
          Thread.interrupted(); // Our interrupt must not affect the caller.
        }
      }
    }
  }

  /** Starts the timers. Expiry has its own, so that a renewal that hangs cannot delay it. */
  synchronized void schedule() {
    long nowMs = Tasks.nowMs();
    long leftMs = lease.remaining().toMillis();
    validUntilMs = nowMs + leftMs;
    expiry = Tasks.after(leftMs, this::expireIfDue);
    renewal = Tasks.after(Math.min(leftMs / 3, RENEWAL_INTERVAL_MS_MAX), this::renew);
  }

  private synchronized void lose(String why, Throwable cause) {
    if (state != State.HELD) {
      return;
    }
    end(State.LOST);
    loss.complete(new LockLostException("Lock " + this + " was lost: " + why + ".", cause));
    if (worker != null) {
      worker.interrupt();
    }
  }

  private void renew() {
    for (int failures = 0; isHeld(); failures++) {
      try {
        lease.keepAlive();
        renewed();
        return;
      } catch (LockLostException e) {
        lose("it has expired or was broken", e);
      } catch (RuntimeException e) {
        // Even a rejected access key may be replaced while the lease is valid.
        synchronized (this) {
          renewalError = e;
        }
        Tasks.sleepUninterruptibly(Tasks.backoffMs(failures));
      }
    }
  }

  private synchronized void renewed() {
    if (isHeld()) {
      renewalError = null;
      expiry.cancel(false);
      schedule();
    }
  }

  private synchronized void expireIfDue() {
    if (Tasks.nowMs() >= validUntilMs) {
      lose("no server confirmed a renewal in time", renewalError);
    }
  }

  private void end(State next) {
    state = next;
    renewal.cancel(false);
    expiry.cancel(false);
    onEnd.accept(this);
  }
}
