package distrilock;

import static org.junit.jupiter.api.Assertions.*;

import distrilock.shedlock.DistrilockLockProvider;
import distrilock.spring.DistrilockLockRegistry;
import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.Lock;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockExtender;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.integration.support.leader.LockRegistryLeaderInitiator;
import org.springframework.integration.support.locks.LockRegistry;

/** Runs two instances of a Spring application against one server. */
@Timeout(30)
@EnabledIfEnvironmentVariable(named = "DISTRILOCK_SERVER", matches = ".+")
class FrameworksTest {
  @Configuration
  @EnableSchedulerLock(defaultLockAtMostFor = "1m")
  static class Application {
    @Bean
    LockClient lockClient() {
      return LockClient.create();
    }

    @Bean
    LockProvider lockProvider(LockClient client) {
      return new DistrilockLockProvider(client);
    }

    @Bean
    LockRegistry<Lock> lockRegistry(LockClient client) {
      return new DistrilockLockRegistry(client, "app/", Duration.ofSeconds(3));
    }

    @Bean
    LockRegistryLeaderInitiator election(LockRegistry<Lock> registry) {
      return new LockRegistryLeaderInitiator(registry);
    }

    @Bean
    Jobs jobs() {
      return new Jobs();
    }
  }

  /** Each method returns null if ShedLock skips it. */
  static class Jobs {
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

    @SchedulerLock(name = "kept", lockAtLeastFor = "2s")
    public String kept() {
      return "ran";
    }
  }

  @AutoClose
  final AnnotationConfigApplicationContext first =
      new AnnotationConfigApplicationContext(Application.class);

  @AutoClose
  final AnnotationConfigApplicationContext second =
      new AnnotationConfigApplicationContext(Application.class);

  final Jobs ours = first.getBean(Jobs.class);
  final Jobs theirs = second.getBean(Jobs.class);

  @Test
  void shedLockSkipsATaskWhileItRunsElsewhere() {
    assertEquals("ran", ours.plain(() -> assertNull(inThread(() -> theirs.plain(() -> {})))));
    assertEquals("ran", theirs.plain(() -> {}));
  }

  @Test
  void shedLockHonoursLockAtLeastFor() {
    assertEquals("ran", ours.kept());
    assertNull(theirs.kept());
    eventually(() -> theirs.kept() != null);
  }

  @Test
  void shedLockHonoursLockAtMostForUnlessExtended() {
    BooleanSupplier runsElsewhere = () -> inThread(() -> theirs.brief(() -> {})) != null;
    assertEquals("ran", ours.brief(() -> eventually(runsElsewhere)));
    Runnable extended =
        () -> {
          LockExtender.extendActiveLock(Duration.ofMinutes(1), Duration.ZERO);
          Tasks.sleepUninterruptibly(1_200);
          assertFalse(runsElsewhere.getAsBoolean());
        };
    assertEquals("ran", ours.brief(extended));
    assertTrue(runsElsewhere.getAsBoolean());
  }

  @Test
  void anOutageDoesNotFailAShedLockTaskThatHasSucceeded() {
    var isDown = new AtomicBoolean();
    Supplier<String> beforeEachRequest =
        () -> {
          if (isDown.get()) {
            throw LockException.of("UNREACHABLE", "Simulated outage.");
          }
          return null;
        };
    try (var client = LockClient.builder().accessKey(beforeEachRequest).build()) {
      var minute = Duration.ofMinutes(1);
      var configuration = new LockConfiguration(Instant.now(), "outage", minute, minute);
      var lock = new DistrilockLockProvider(client).lock(configuration).orElseThrow();
      isDown.set(true);
      assertDoesNotThrow(lock::unlock);
    }
  }

  @Test
  void theRegistryExcludesOtherInstances() throws Exception {
    Lock other = second.getBean(DistrilockLockRegistry.class).obtain(42);
    first
        .getBean(DistrilockLockRegistry.class)
        .executeLocked(42, () -> assertFalse(other.tryLock()));
    assertTrue(other.tryLock());
  }

  @Test
  void aSpringLeaderStepsDownWhenItsLockIsLost() {
    eventually(() -> leads(first) != leads(second));
    var leader = leads(first) ? first : second;
    var follower = leader == first ? second : first;
    leader.getBean(LockClient.class).close();
    eventually(() -> leads(follower) && !leads(leader));
  }

  static boolean leads(AnnotationConfigApplicationContext instance) {
    return instance.getBean(LockRegistryLeaderInitiator.class).getContext().isLeader();
  }

  /** ShedLock lets a thread reenter its own task without asking the provider. */
  static <T> T inThread(Supplier<T> action) {
    return CompletableFuture.supplyAsync(action, Tasks.POOL).join();
  }

  static void eventually(BooleanSupplier condition) {
    long untilMs = Tasks.nowMs() + 10_000;
    while (!condition.getAsBoolean()) {
      assertTrue(Tasks.nowMs() < untilMs, "timed out");
      Tasks.sleepUninterruptibly(50);
    }
  }
}
