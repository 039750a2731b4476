package distrilock;

import static org.junit.jupiter.api.Assertions.*;

import java.net.URI;
import java.time.Duration;
import java.time.ZoneId;
import java.util.List;
import java.util.OptionalInt;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.Lock;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** What is particular to Java. The scenarios in tests/clients cover the rest. */
@Timeout(30)
@EnabledIfEnvironmentVariable(named = "DISTRILOCK_SERVER", matches = ".+")
class LockClientTest {
  @AutoClose final LockClient client = LockClient.create();
  final String name = UUID.randomUUID().toString();

  @Test
  void aLossInterruptsTheWorkButNotItsCaller() {
    var request = LockRequest.of(name).ttl(Duration.ofSeconds(1));
    var error =
        assertThrows(
            LockLostException.class,
            () ->
                client.withLock(
                    request,
                    lock -> {
                      client.restoreLease(name, lock.lease.key()).release();
                      var interrupt =
                          assertThrows(InterruptedException.class, () -> Thread.sleep(5_000));
                      Thread.currentThread().interrupt();
                      throw interrupt;
                    }));
    assertInstanceOf(InterruptedException.class, error.getCause());
    assertFalse(Thread.interrupted());
  }

  @Test
  void anInterruptedThreadLocksAndUnlocksAndStaysInterrupted() {
    Lock lock = client.asLock(name);
    Thread.currentThread().interrupt();
    lock.lock();
    lock.unlock();
    assertThrows(InterruptedException.class, lock::lockInterruptibly);
    assertTrue(client.tryAcquire(name).isPresent());
  }

  @Test
  void aLockIsReentrantAndBelongsToItsThread() {
    Lock lock = client.asLock(name);
    lock.lock();
    assertTrue(client.asLock(name).tryLock());
    assertThrows(
        InvalidRequestException.class, client.asLock(LockRequest.of(name).mode(Mode.SHARED))::lock);
    lock.unlock();
    CompletableFuture.runAsync(
            () -> {
              assertFalse(lock.tryLock());
              assertThrows(IllegalMonitorStateException.class, lock::unlock);
            },
            Tasks.POOL)
        .join();
    lock.unlock();
    assertTrue(client.tryAcquire(name).isPresent());
  }

  @Test
  void closingLeavesALockToTheThreadThatIsStillUsingIt() {
    try (var rival = LockClient.create()) {
      Lock lock = client.asLock(name + "a");
      lock.lock();
      LockClient.Work<Void, RuntimeException> work =
          held -> {
            CompletableFuture.runAsync(client::close, Tasks.POOL).join();
            assertFalse(held.isHeld());
            assertTrue(rival.tryAcquire(name + "a").isEmpty());
            assertTrue(rival.tryAcquire(name + "b").isEmpty());
            return null;
          };
      assertThrows(LockLostException.class, () -> client.withLock(name + "b", work));
      assertThrows(LockLostException.class, lock::unlock);
      var both = LockRequest.of(name + "a", name + "b").maxWait(Duration.ofSeconds(5));
      assertDoesNotThrow(() -> rival.acquire(both));
    }
  }

  @Test
  void reportsTokensAndSlots() throws Exception {
    assertEquals(
        Set.of(name + "a", name + "b"),
        client.acquire(LockRequest.of(name + "a", name + "b")).tokens().keySet());
    var semaphore = LockRequest.of(name).slots(2);
    assertEquals(OptionalInt.of(0), client.acquire(semaphore).slot());
    assertEquals(OptionalInt.of(1), client.acquire(semaphore).slot());
  }

  @Test
  void acceptsJavaZonesAndDurationsInSchedules() throws Exception {
    assertTrue(client.once(name + "a", Schedule.cron("0 3 * * *", ZoneId.of("Z")), lock -> {}));
    assertTrue(client.once(name + "b", Schedule.every(Duration.ofHours(1)), lock -> {}));
  }

  @Test
  void acceptsTheAddressesOfOtherClients() {
    assertEquals(URI.create("https://a:13124"), Settings.httpAddress("distrilocks://a:13123"));
    assertEquals(URI.create("http://[::1]:13124"), Settings.httpAddress(" distrilock://[::1]"));
    assertEquals(URI.create("https://a/locks"), Settings.httpAddress("wss://a/locks/v1/ws"));
    for (String address : List.of("", "a:1", "ftp://a", "distrilock://a:1", "http://user@a")) {
      assertThrows(InvalidRequestException.class, () -> Settings.httpAddress(address));
    }
  }
}
