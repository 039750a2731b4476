package distrilock;

import static distrilock.Operator.*;
import static org.junit.jupiter.api.Assertions.*;

import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReadWriteLock;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

@EnabledIfEnvironmentVariable(named = "DISTRILOCK_SERVER", matches = ".+")
class ThreadLockTest extends ClientFixture {
  @Test
  void isReentrantAndBelongsToItsThread() throws Exception {
    FencedLock lock = client.asLock(name);
    lock.lock();
    assertTrue(client.asLock(name).tryLock(Long.MAX_VALUE, TimeUnit.DAYS));
    assertEquals(holders(name).get(0).token(), lock.held().token());
    lock.unlock();
    assertFalse(inThread(() -> lock.tryLock(20, TimeUnit.MILLISECONDS)).join());
    inThread(() -> assertThrows(IllegalMonitorStateException.class, lock::unlock)).join();
    lock.unlock();
    assertTrue(isFree(name));
    assertThrows(IllegalMonitorStateException.class, lock::held);
  }

  @Test
  void doesNotReenterAHoldThatCoversLessThanTheRequest() {
    var both = LockRequest.of(name + "/a", name + "/b");
    client.asLock(both.any(1)).lock();
    assertFalse(client.asLock(both).tryLock());

    client.asLock(request.slots(2)).lock();
    assertFalse(client.asLock(request.slots(2).take(2)).tryLock());
    assertThrows(InvalidRequestException.class, client.asLock(name)::tryLock);
    assertTrue(client.asLock(request.slots(2)).tryLock());
    assertEquals(1, holders(name).size());
  }

  @Test
  void anInterruptedThreadLocksAndUnlocksAndStaysInterrupted() {
    Lock lock = client.asLock(name);
    Thread.currentThread().interrupt();
    lock.lock();
    lock.unlock();
    assertThrows(InterruptedException.class, lock::lockInterruptibly);
    assertTrue(isFree(name));
  }

  @Test
  void anInterruptCostsLockNoPlaceInTheQueue() throws Exception {
    HeldLock blocker = rival.acquire(name);
    Thread caller = Thread.currentThread();
    var second =
        inThread(
            () -> {
              untilWaiting(name, 1);
              var waiter = rival.acquireAsync(request);
              untilWaiting(name, 2);
              caller.interrupt();
              client.ping();
              blocker.release();
              return waiter;
            });
    client.asLock(name).lock();
    assertTrue(Thread.interrupted());
    assertFalse(second.join().isDone());
  }

  @Test
  void reportsALossOnReentryAndOnTheLastUnlockAndCanBeLockedAgain() {
    FencedLock lock = client.asLock(name);
    lock.lock();
    breakLock(name);
    client.ping();
    assertThrows(LockLostException.class, lock::tryLock);
    assertThrows(LockLostException.class, lock::unlock);
    assertTrue(lock.tryLock());
  }

  @Test
  void aReaderReentersPastAQueuedWriterButCannotUpgrade() {
    ReadWriteLock lock = client.asReadWriteLock(name);
    lock.readLock().lock();
    assertThrows(DeadlockException.class, lock.writeLock()::lock);
    assertFalse(lock.writeLock().tryLock());
    var writer = rival.acquireAsync(request);
    untilWaiting(name, 1);
    lock.readLock().lock();
    lock.readLock().unlock();
    assertEquals(List.of(Mode.SHARED), modes());
    lock.readLock().unlock();
    writer.join();
  }

  @Test
  void aWriterReadsAndDowngradesAtomically() {
    ReadWriteLock lock = client.asReadWriteLock(name);
    lock.writeLock().lock();
    lock.readLock().lock();
    lock.readLock().unlock();
    client.ping();
    assertEquals(List.of(Mode.EXCLUSIVE), modes());

    var reader = rival.acquireAsync(request.mode(Mode.SHARED));
    lock.readLock().lock();
    lock.writeLock().unlock();
    reader.join();
    assertEquals(List.of(Mode.SHARED, Mode.SHARED), modes());
    lock.readLock().unlock();
    assertEquals(List.of(Mode.SHARED), modes());
  }

  private List<Mode> modes() {
    return holders(name).stream().map(Party::mode).toList();
  }
}
