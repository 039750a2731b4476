package distrilock.spring;

import distrilock.DeadlockException;
import distrilock.FencedLock;
import distrilock.HeldLock;
import distrilock.LockException;
import distrilock.LockLostException;
import java.util.ConcurrentModificationException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import org.springframework.dao.CannotAcquireLockException;

/** A lock that throws the exceptions of Spring Integration's own registries. */
class RegistryLock implements FencedLock {
  @FunctionalInterface
  private interface Attempt<E extends Exception> {
    boolean run() throws E;
  }

  /** Keeps the registry's entry alive, whose key is this very object. */
  final String name;

  private final FencedLock lock;

  RegistryLock(String name, FencedLock lock) {
    this.name = name;
    this.lock = lock;
  }

  @Override
  public void lock() {
    lock(0, TimeUnit.SECONDS);
  }

  @Override
  public void lock(long leaseTime, TimeUnit unit) {
    acquire(
        () -> {
          lock.lock(leaseTime, unit);
          return true;
        });
  }

  @Override
  public void lockInterruptibly() throws InterruptedException {
    lockInterruptibly(0, TimeUnit.SECONDS);
  }

  @Override
  public void lockInterruptibly(long leaseTime, TimeUnit unit) throws InterruptedException {
    acquire(
        () -> {
          lock.lockInterruptibly(leaseTime, unit);
          return true;
        });
  }

  @Override
  public boolean tryLock() {
    return acquire(lock::tryLock);
  }

  @Override
  public boolean tryLock(long time, TimeUnit unit) throws InterruptedException {
    return tryLock(time, 0, unit);
  }

  @Override
  public boolean tryLock(long waitTime, long leaseTime, TimeUnit unit) throws InterruptedException {
    return acquire(
        () -> {
          try {
            return lock.tryLock(waitTime, leaseTime, unit);
          } catch (DeadlockException e) {
            return false; // This thread holds the name through another registry.
          }
        });
  }

  @Override
  public void unlock() {
    try {
      lock.unlock();
    } catch (IllegalMonitorStateException e) {
      if (e.getCause() instanceof LockLostException loss) {
        throw new ConcurrentModificationException(loss.getMessage(), loss);
      }
      throw e;
    }
  }

  @Override
  public HeldLock held() {
    return lock.held();
  }

  @Override
  public int getHoldCount() {
    return lock.getHoldCount();
  }

  @Override
  public boolean isHeldByThread(long threadId) {
    return lock.isHeldByThread(threadId);
  }

  @Override
  public boolean isLocked() {
    return lock.isLocked();
  }

  @Override
  public long remainTimeToLive() {
    return lock.remainTimeToLive();
  }

  @Override
  public boolean forceUnlock() {
    return lock.forceUnlock();
  }

  @Override
  public String getName() {
    return name;
  }

  @Override
  public Condition newCondition() {
    return lock.newCondition();
  }

  @Override
  public String toString() {
    return lock.toString();
  }

  private <E extends Exception> boolean acquire(Attempt<E> attempt) throws E {
    try {
      return attempt.run();
    } catch (LockException e) {
      throw cannotAcquire(e);
    }
  }

  CannotAcquireLockException cannotAcquire(LockException e) {
    return new CannotAcquireLockException("Cannot lock \"" + name + "\": " + e.getMessage(), e);
  }
}
