package distrilock;

import java.util.concurrent.locks.ReadWriteLock;

/** A shared and an exclusive lock on one name. See {@link LockClient#asReadWriteLock}. */
public interface FencedReadWriteLock extends ReadWriteLock {
  @Override
  FencedLock readLock();

  @Override
  FencedLock writeLock();
}
