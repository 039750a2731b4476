package application;

import static distrilock.Operator.*;
import static org.junit.jupiter.api.Assertions.*;

import distrilock.FencedLock;
import distrilock.LockClient;
import distrilock.LockRequest;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.ConcurrentModificationException;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.Lock;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.integration.leader.DefaultCandidate;
import org.springframework.integration.support.leader.LockRegistryLeaderInitiator;
import org.springframework.integration.support.locks.ExpirableLockRegistry;
import org.springframework.integration.support.locks.LockRegistry;
import org.springframework.integration.support.locks.RenewableLockRegistry;

/** The contract of a registry. Raw types let this compile with Spring Integration 6 and 7. */
@Timeout(value = 30, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
@SuppressWarnings({"rawtypes", "unchecked"})
class RegistryTest {
  @AutoClose static final ConfigurableApplicationContext context = Application.start();

  final LockClient client = context.getBean(LockClient.class);
  final RenewableLockRegistry registry = context.getBean(RenewableLockRegistry.class);
  final String key = UUID.randomUUID().toString();
  final String name = "registry/" + key;

  @Test
  void returnsOneObjectPerKeyUntilNobodyUsesIt() {
    Lock lock = registry.obtain(key);
    ((ExpirableLockRegistry) registry).expireUnusedOlderThan(60_000);
    assertSame(lock, registry.obtain(UUID.fromString(key)));
    System.gc();
    assertSame(lock, registry.obtain(key));
    assertNotSame(lock, registry.obtain(key + "/other"));

    lock.lock();
    var unused = new WeakReference<>(lock);
    lock = null;
    System.gc();
    assertNull(unused.get());
    registry.obtain(key).unlock();
    assertTrue(isFree(name));
  }

  @Test
  void aLockIsReentrantAndBelongsToItsThread() throws Exception {
    Lock lock = registry.obtain(key);
    lock.lock();
    lock.lockInterruptibly();
    assertEquals(holders(name).get(0).token(), ((FencedLock) lock).held().token());
    lock.unlock();
    assertFalse(inThread(lock::tryLock).join());
    inThread(() -> assertThrows(IllegalMonitorStateException.class, lock::unlock)).join();
    assertThrows(UnsupportedOperationException.class, lock::newCondition);
    lock.unlock();
    assertTrue(isFree(name));
  }

  @Test
  void holdsBelongToTheirRegistry() throws Exception {
    Lock ours = registry.obtain(key);
    Lock theirs = newRegistry(client).obtain(key);
    ours.lock();
    assertFalse(theirs.tryLock());
    assertFalse(theirs.tryLock(10, TimeUnit.MILLISECONDS));
    assertThrows(IllegalMonitorStateException.class, theirs::unlock);
    ours.unlock();
    assertTrue(theirs.tryLock());
    theirs.unlock();
  }

  @Test
  void acceptsAnyKeyAndKeepsSimilarKeysApart() throws Exception {
    String tail = "x".repeat(2_000);
    var keys = List.of("", "a\nb", "a\tb", "a?b", "\ud83d", "\ud83e", tail + "1", tail + "2");
    LockRegistry other = newRegistry(client);
    for (String each : keys) {
      assertTrue(registry.obtain(each).tryLock());
      assertFalse(other.obtain(each).tryLock());
    }
    assertEquals(1, holders("registry/a?b").size());
    assertThrows(IllegalMonitorStateException.class, registry.obtain(tail + "3")::unlock);
    keys.forEach(each -> registry.obtain(each).unlock());
  }

  @Test
  void executeLockedTimesOut() throws Throwable {
    try (var blocker = client.acquireAsync(LockRequest.of(name)).join()) {
      assertThrows(
          TimeoutException.class,
          () -> registry.executeLocked(key, Duration.ofMillis(20), () -> {}));
    }
    registry.executeLocked(key, () -> assertFalse(isFree(name)));
    assertTrue(isFree(name));
  }

  @Test
  void reportsALossWithSpringsExceptions() {
    Lock lock = registry.obtain(key);
    assertThrows(IllegalMonitorStateException.class, () -> registry.renewLock(key));
    lock.lock();
    registry.renewLock(key);
    breakLock(name);
    client.ping();
    assertThrows(IllegalStateException.class, () -> registry.renewLock(key));
    assertThrows(CannotAcquireLockException.class, lock::tryLock);
    assertThrows(ConcurrentModificationException.class, lock::unlock);
    assertTrue(lock.tryLock());
    lock.unlock();
  }

  @Test
  void reportsAnOutageWithSpringsException() throws Exception {
    try (var offline = LockClient.builder().servers("distrilock://127.0.0.1:1").build()) {
      assertThrows(CannotAcquireLockException.class, newRegistry(offline).obtain(key)::tryLock);
    }
  }

  @Test
  void aLeaderWhoseLockIsBrokenStepsDownAtItsNextHeartbeat() throws Exception {
    try (var otherClient = LockClient.create()) {
      var first = new LockRegistryLeaderInitiator(registry, new DefaultCandidate("first", key));
      var second =
          new LockRegistryLeaderInitiator(
              newRegistry(otherClient), new DefaultCandidate("second", key));
      first.setHeartBeatMillis(100);
      second.setHeartBeatMillis(30_000);
      try {
        first.start();
        eventually(() -> first.getContext().isLeader());
        second.start();
        untilWaiting(name, 1);
        breakLock(name);
        assertTimeout(
            Duration.ofSeconds(2), () -> eventually(() -> !first.getContext().isLeader()));
        eventually(() -> second.getContext().isLeader());
      } finally {
        first.destroy();
        second.destroy();
      }
      eventually(() -> isFree(name));
    }
  }

  private LockRegistry newRegistry(LockClient owner) throws ReflectiveOperationException {
    var constructor = registry.getClass().getConstructor(LockClient.class, String.class);
    return constructor.newInstance(owner, "registry/");
  }
}
