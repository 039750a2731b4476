package distrilock.spring;

import distrilock.FencedLock;
import distrilock.HeldLock;
import distrilock.LockClient;
import distrilock.LockRequest;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Holds locks until the current transaction has completed. A lock that is released inside a
 * transaction lets the next holder read the data from before the commit.
 */
public class TransactionalLocks {
  private final LockClient client;

  public TransactionalLocks(LockClient client) {
    this.client = client;
  }

  /** Like {@link #lock(LockRequest)}, with an exclusive lock. */
  public HeldLock lock(String name) {
    return lock(LockRequest.of(name));
  }

  /**
   * Waits for a lock as {@link LockClient#asLock(LockRequest)} does, so it is reentrant. Call this
   * before you read the protected data, and do not release the lock yourself. If the lock is lost
   * before the commit, the transaction rolls back with {@link distrilock.LockLostException}.
   *
   * @throws IllegalTransactionStateException if this thread has no transaction in progress
   */
  public HeldLock lock(LockRequest request) {
    // A completed transaction still counts as active while its event listeners run, but it accepts
    // no synchronization, so nothing would release the lock.
    if (!TransactionSynchronizationManager.isActualTransactionActive()
        || !TransactionSynchronizationManager.isSynchronizationActive()) {
      throw new IllegalTransactionStateException(
          "Cannot lock " + request.names() + " until the commit: no transaction is in progress.");
    }
    FencedLock lock = client.asLock(request);
    lock.lock();
    HeldLock held = lock.held();
    TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override
          public void beforeCommit(boolean readOnly) {
            held.checkHeld();
          }

          @Override
          public void afterCompletion(int status) {
            lock.unlock();
          }
        });
    return held;
  }
}
