package distrilock;

import java.time.Duration;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;

/** See {@link LockClient#asLock(LockRequest)}. Only a hold's own thread reads or changes it. */
final class ThreadLock implements FencedLock {
  record Owner(Object scope, Thread thread, Object resources, Mode mode) {}

  record Hold(SessionLock lock, int count) {}

  private final SessionPool pool;
  private final Map<Owner, Hold> holds;
  private final Object scope;
  private final LockRequest request;

  ThreadLock(SessionPool pool, Map<Owner, Hold> holds, Object scope, LockRequest request) {
    this.pool = pool;
    this.holds = holds;
    this.scope = scope;
    this.request = request;
  }

  @Override
  public void lock() {
    if (!reenter()) {
      hold(start(request).join(), 1);
    }
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    enterInterruptibly(request);
  }

  @Override
  public boolean tryLock() {
    try {
      if (!reenter()) {
        hold(start(request.maxWait(Duration.ZERO)).join(), 1);
      }
      return true;
    } catch (LockBusyException e) {
      return false;
    }
  }

  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    try {
      enterInterruptibly(request.maxWait(Duration.ofNanos(Math.max(unit.toNanos(time), 0))));
      return true;
    } catch (LockBusyException e) {
      return false;
    }
  }

  @Override
  public void unlock() {
    Hold hold = ownHold();
    if (hold.count > 1) {
      hold(hold.lock, hold.count - 1);
      return;
    }
    holds.remove(owner(request.mode()));
    if (isHeldAs(Mode.EXCLUSIVE, hold.lock)) {
      return;
    }
    if (isHeldAs(Mode.SHARED, hold.lock)) {
      hold.lock.checkHeld();
      hold.lock.downgrade();
    } else {
      hold.lock.release();
    }
  }

  @Override
  public HeldLock held() {
    return ownHold().lock;
  }

  @Override
  public Condition newCondition() {
    throw new UnsupportedOperationException("A distributed lock has no conditions.");
  }

  @Override
  public String toString() {
    return "Lock" + request.names;
  }

  private void enterInterruptibly(LockRequest terms) throws InterruptedException {
    Threads.checkInterrupt();
    if (!reenter()) {
      hold(start(terms).await(), 1);
    }
  }

  private Operation<SessionLock> start(LockRequest terms) {
    return new Acquisition(pool, terms, Thread.currentThread()).start();
  }

  /** Returns whether the thread already has the lock. As in the JDK, a writer may also read. */
  private boolean reenter() {
    Hold hold = holds.get(owner(request.mode()));
    if (hold == null && request.mode() == Mode.SHARED) {
      Hold writer = holds.get(owner(Mode.EXCLUSIVE));
      hold = writer == null ? null : new Hold(writer.lock, 0);
    }
    if (hold != null) {
      hold.lock.checkHeld();
      hold(hold.lock, hold.count + 1);
    }
    return hold != null;
  }

  private void hold(SessionLock lock, int count) {
    holds.put(owner(request.mode()), new Hold(lock, count));
  }

  private boolean isHeldAs(Mode mode, SessionLock lock) {
    Hold hold = holds.get(owner(mode));
    return hold != null && hold.lock == lock;
  }

  private Hold ownHold() {
    Hold hold = holds.get(owner(request.mode()));
    if (hold == null) {
      throw new IllegalMonitorStateException("This thread does not hold " + request.names + ".");
    }
    return hold;
  }

  private Owner owner(Mode mode) {
    return new Owner(scope, Thread.currentThread(), request.resources(), mode);
  }
}
