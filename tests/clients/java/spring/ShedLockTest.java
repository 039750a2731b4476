package application;

import static distrilock.Operator.*;
import static org.junit.jupiter.api.Assertions.*;

import distrilock.LockClient;
import distrilock.shedlock.DistrilockLockProvider;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.locks.LockSupport;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockExtender;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import net.javacrumbs.shedlock.support.LockException;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.context.ConfigurableApplicationContext;

@Timeout(value = 30, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class ShedLockTest {
  private static final Duration MINUTE = Duration.ofMinutes(1);

  @EnableSchedulerLock(defaultLockAtMostFor = "1m")
  static class Scheduling {}

  /** Each method returns null if ShedLock skips it. */
  static class Tasks {
    @SchedulerLock(name = "plain")
    public String plain(Runnable body) {
      body.run();
      return "ran";
    }

    @SchedulerLock(name = "brief", lockAtMostFor = "1s")
    public String brief(Runnable body) {
      body.run();
      return "ran";
    }

    @SchedulerLock(name = "kept", lockAtLeastFor = "1s", lockAtMostFor = "1s")
    public String kept() {
      return "ran";
    }
  }

  @AutoClose
  static final ConfigurableApplicationContext context =
      Application.start(Scheduling.class, Tasks.class);

  final Tasks tasks = context.getBean(Tasks.class);
  final LockProvider provider = context.getBean(LockProvider.class);
  final String task = UUID.randomUUID().toString();
  final String name = "shedlock/" + task;

  @Test
  void skipsATaskWhileItRunsElsewhere() {
    // ShedLock lets a thread reenter its own task without asking the provider.
    Runnable runElsewhere = () -> assertNull(inThread(() -> tasks.plain(() -> {})).join());
    assertEquals("ran", tasks.plain(runElsewhere));
    assertEquals("ran", tasks.plain(() -> {}));
  }

  @Test
  void lockAtLeastForEndsAsAReleaseAndNotAsALoss() {
    assertEquals("ran", tasks.kept());
    assertNull(tasks.kept());
    eventually(() -> isFree("shedlock/kept"));
    eventually(() -> outcomes("shedlock/kept").contains("released"));
    eventually(() -> !outcomes("shedlock/kept").contains("held"));
    assertFalse(outcomes("shedlock/kept").contains("expired"));
  }

  @Test
  void aTaskThatOutlastsLockAtMostForLosesItsLockButNotItsResult() {
    assertEquals("ran", tasks.brief(() -> eventually(() -> isFree("shedlock/brief"))));
    eventually(() -> outcomes("shedlock/brief").contains("expired"));
  }

  @Test
  void aTaskCanExtendItsLock() {
    Runnable extend =
        () -> {
          LockExtender.extendActiveLock(MINUTE, Duration.ZERO);
          LockSupport.parkNanos(1_300_000_000);
          assertFalse(isFree("shedlock/brief"));
        };
    assertEquals("ran", tasks.brief(extend));
    assertTrue(isFree("shedlock/brief"));
  }

  @Test
  void anExpiredLockCannotBeExtendedAndLeavesItsSuccessorAlone() {
    SimpleLock expired = lock(provider, Duration.ofMillis(100), Duration.ZERO).orElseThrow();
    eventually(() -> lock(provider, MINUTE, Duration.ZERO).isPresent());
    assertEquals(Optional.empty(), expired.extend(MINUTE, Duration.ZERO));
    assertFalse(isFree(name));
  }

  @Test
  void aLockAtLeastForOf30MsIsNotRoundedUp() {
    // A busy machine can only lengthen a hold, so the shortest one counts.
    long shortestMs = Long.MAX_VALUE;
    for (int i = 0; i < 20; i++) {
      long start = System.nanoTime();
      lock(provider, MINUTE, Duration.ofMillis(30)).orElseThrow().unlock();
      eventually(() -> isFree(name));
      shortestMs = Math.min(shortestMs, (System.nanoTime() - start) / 1_000_000);
    }
    assertTrue(shortestMs >= 28 && shortestMs < 100, shortestMs + " ms");
  }

  @Test
  void aLockAtLeastForBeyondTheServersLimitStillHolds() {
    lock(provider, Duration.ofDays(7), Duration.ofDays(6)).orElseThrow().unlock();
    assertEquals(Optional.empty(), lock(provider, MINUTE, Duration.ZERO));
  }

  @Test
  void aLockOutlivesItsClientWhoseUnlockDoesNotThrow() {
    var client = LockClient.create();
    var lock = lock(new DistrilockLockProvider(client), MINUTE, MINUTE).orElseThrow();
    client.close();
    assertDoesNotThrow(lock::unlock);
    assertFalse(isFree(name));
  }

  @Test
  void aTaskThatFinishesAfterItsClientHasClosedReleasesItsLock() {
    var client = LockClient.create();
    var lock = lock(new DistrilockLockProvider(client), MINUTE, Duration.ZERO).orElseThrow();
    client.close();
    lock.unlock();
    assertTrue(isFree(name));
  }

  @Test
  void reportsAnOutageWithShedLocksException() {
    try (var offline = LockClient.builder().servers("distrilock://127.0.0.1:1").build()) {
      var unreachable = new DistrilockLockProvider(offline);
      assertThrows(LockException.class, () -> lock(unreachable, MINUTE, Duration.ZERO));
    }
  }

  private Optional<SimpleLock> lock(LockProvider from, Duration atMostFor, Duration atLeastFor) {
    return from.lock(new LockConfiguration(Instant.now(), task, atMostFor, atLeastFor));
  }
}
