package distrilock;

import static distrilock.Operator.inThread;
import static distrilock.Operator.untilWaiting;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** Threads that nest the same two locks in opposite order [P-195]. */
@EnabledIfEnvironmentVariable(named = "DISTRILOCK_SERVER", matches = ".+")
class CycleTest extends ClientFixture {
  private final String other = name + "/other";
  private final LockRequest briefWait = LockRequest.of(other).maxWait(Duration.ofMillis(100));

  /** Starts a thread that holds the other name, and waits for the test's name. */
  private CompletableFuture<?> startRival() {
    var done = inThread(() -> rival.withLock(other, outer -> rival.withLock(name, inner -> null)));
    untilWaiting(name, 1);
    return done;
  }

  @Test
  void lockFailsAndATimedTryLockBacksOut() throws InterruptedException {
    HeldLock outer = client.acquire(name);
    var done = startRival();
    assertThrows(DeadlockException.class, client.asLock(other)::lock);
    assertThrows(DeadlockException.class, () -> client.acquire(briefWait));
    assertFalse(client.asLock(other).tryLock(100, TimeUnit.MILLISECONDS));
    outer.release();
    done.join();
  }

  @Test
  void aLockThatBelongsToNoThreadIsNoProof() {
    HeldLock outer = client.acquireAsync(request).join();
    var done = startRival();
    assertThrows(LockBusyException.class, () -> client.acquire(briefWait));
    outer.release();
    done.join();
  }

  @Test
  void aLockWithALeaseTimeIsNoProof() {
    FencedLock outer = client.asLock(name);
    outer.lock(1, TimeUnit.MINUTES);
    var done = startRival();
    assertThrows(LockBusyException.class, () -> client.acquire(briefWait));
    outer.unlock();
    done.join();
  }
}
