package distrilock;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.Lock;

/** See {@link LockClient#asLock(LockRequest)}. */
final class ThreadLock implements Lock {
  /** A thread with the names that it has locked. */
  record Owner(Thread thread, List<String> names) {}

  record Hold(HeldLock lock, Object mode, int count) {
    Hold plus(int change) {
      return new Hold(lock, mode, count + change);
    }
  }

  /**
   * Updated on each release and acquire, for the happens-before order that {@link Lock} requires.
   */
  private static final AtomicInteger HANDOVERS = new AtomicInteger();

  private final LockClient client;
  private final LockRequest request;
  private final Map<Owner, Hold> holds;

  ThreadLock(LockClient client, LockRequest request, Map<Owner, Hold> holds) {
    this.client = client;
    this.request = request;
    this.holds = holds;
  }

  @Override
  public void lock() {
    Tasks.uninterruptibly(() -> enter(request));
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    enter(request);
  }

  @Override
  public boolean tryLock() {
    return Tasks.uninterruptibly(() -> tryLock(0, TimeUnit.MILLISECONDS));
  }

  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    try {
      enter(request.maxWait(Duration.ofMillis(Math.max(0, unit.toMillis(time)))));
      return true;
    } catch (LockBusyException e) {
      return false;
    }
  }

  @Override
  public void unlock() {
    Hold hold = holds.remove(owner());
    if (hold == null) {
      throw new IllegalMonitorStateException("This thread does not hold " + request.names + ".");
    }
    if (hold.count() > 1) {
      holds.put(owner(), hold.plus(-1));
      return;
    }
    HANDOVERS.incrementAndGet();
    hold.lock().close();
  }

  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("A distributed lock has no conditions.");
  }

  private HeldLock enter(LockRequest terms) throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    Object mode = terms.fields.getOrDefault("mode", Mode.EXCLUSIVE.code);
    Hold hold = holds.get(owner());
    if (hold == null) {
      hold = new Hold(client.acquire(terms), mode, 0);
      hold.lock().bindToThread();
      HANDOVERS.incrementAndGet();
    } else if (hold.mode().equals(mode)) {
      hold.lock().checkHeld();
    } else {
      throw new InvalidRequestException(
          "This thread already holds " + request.names + " in another mode.");
    }
    holds.put(owner(), hold.plus(1));
    return hold.lock();
  }

  private Owner owner() {
    return new Owner(Thread.currentThread(), request.names);
  }
}
