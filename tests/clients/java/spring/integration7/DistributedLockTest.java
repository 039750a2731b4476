package application;

import static distrilock.Operator.*;
import static org.junit.jupiter.api.Assertions.*;

import distrilock.LockClient;
import distrilock.spring.DistrilockLockRegistry;
import java.time.Duration;
import java.util.ConcurrentModificationException;
import java.util.UUID;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.integration.support.locks.DistributedLock;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/** Locks with a TTL, which Spring Integration 7 has added. */
@Timeout(value = 30, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class DistributedLockTest {
  private static final Duration TTL = Duration.ofSeconds(1);

  @AutoClose final LockClient client = LockClient.create();
  final DistrilockLockRegistry registry = new DistrilockLockRegistry(client, "");
  final String name = "test/" + UUID.randomUUID();
  final DistributedLock lock = registry.obtain(name);

  @Test
  void expiresAfterItsTtl() throws Exception {
    assertTrue(lock.tryLock(Duration.ZERO, TTL));
    assertFalse(inThread(() -> lock.tryLock(Duration.ofMillis(10), TTL)).join());
    eventually(() -> isFree(name));
    assertThrows(ConcurrentModificationException.class, lock::unlock);
  }

  @Test
  void renewLockRestartsOrReplacesTheTtl() throws Exception {
    lock.lock(TTL);
    for (int i = 0; i < 6; i++) {
      Thread.sleep(200);
      registry.renewLock(name);
    }
    registry.renewLock(name, Duration.ofMinutes(1));
    Thread.sleep(1_200);
    assertFalse(isFree(name));
    lock.unlock();
  }

  @Test
  void aRenewalSchedulerKeepsTheLockBeyondItsTtl() throws Exception {
    registry.setRenewalTaskScheduler(new ThreadPoolTaskScheduler());
    lock.lock(Duration.ofMillis(100));
    Thread.sleep(400);
    lock.unlock();
  }

  @Test
  void anInvalidTtlLeavesNoLock() {
    assertThrows(CannotAcquireLockException.class, () -> lock.lock(Duration.ZERO));
    assertTrue(isFree(name));
  }

  @Test
  void aThreadThatLetsItsTtlRunOutLocksAgain() throws Exception {
    for (int round = 0; round < 2; round++) {
      assertTrue(lock.tryLock(Duration.ZERO, Duration.ofMillis(300)));
      eventually(() -> isFree(name));
    }
  }
}
