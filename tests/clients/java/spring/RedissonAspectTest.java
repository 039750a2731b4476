package application;

import static distrilock.Operator.*;
import static org.junit.jupiter.api.Assertions.*;

import distrilock.FencedLock;
import distrilock.LockClient;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.aspectj.lang.ProceedingJoinPoint;
import org.aspectj.lang.annotation.Around;
import org.aspectj.lang.annotation.Aspect;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.aop.aspectj.annotation.AspectJProxyFactory;

/**
 * An annotation and its aspect as Redisson's users write them, with only the lock's type changed.
 */
@Timeout(value = 60, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class RedissonAspectTest {
  private static final long LEASE_MS = 1_000;
  private static final int THREADS = 3;

  @Retention(RetentionPolicy.RUNTIME)
  public @interface DistributedLock {
    long waitTime() default 30_000;

    long leaseTime() default -1;
  }

  /** The common contents of the aspect's finally block. */
  enum Unlocking {
    IF_HELD(
        lock -> {
          if (lock.isHeldByCurrentThread()) lock.unlock();
        }),
    IF_LOCKED_AND_HELD(
        lock -> {
          if (lock.isLocked() && lock.isHeldByCurrentThread()) lock.unlock();
        }),
    CATCHING(
        lock -> {
          try {
            lock.unlock();
          } catch (IllegalMonitorStateException e) {
            // Already unlocked.
          }
        });

    final Consumer<FencedLock> unlock;

    Unlocking(Consumer<FencedLock> unlock) {
      this.unlock = unlock;
    }
  }

  @Aspect
  public static class LockAspect {
    private final LockClient client;
    private final Unlocking unlocking;

    LockAspect(LockClient client, Unlocking unlocking) {
      this.client = client;
      this.unlocking = unlocking;
    }

    @Around(value = "@annotation(options)", argNames = "call,options")
    public Object lock(ProceedingJoinPoint call, DistributedLock options) throws Throwable {
      FencedLock lock = client.asLock((String) call.getArgs()[0]);
      try {
        if (!lock.tryLock(options.waitTime(), options.leaseTime(), TimeUnit.MILLISECONDS)) {
          throw new IllegalStateException("The lock is busy.");
        }
        return call.proceed();
      } finally {
        unlocking.unlock.accept(lock);
      }
    }
  }

  public static class Service {
    @DistributedLock(leaseTime = LEASE_MS)
    public <T> T leased(String key, Callable<T> work) throws Exception {
      return work.call();
    }

    @DistributedLock
    public <T> T unlimited(String key, Callable<T> work) throws Exception {
      return work.call();
    }
  }

  @AutoClose final LockClient client = LockClient.create();

  @AutoClose("shutdownNow")
  final ExecutorService pool = Executors.newFixedThreadPool(THREADS);

  final String key = "aspect/" + UUID.randomUUID();

  private Service service(Unlocking unlocking) {
    var factory = new AspectJProxyFactory(new Service());
    factory.addAspect(new LockAspect(client, unlocking));
    return factory.getProxy();
  }

  @ParameterizedTest
  @EnumSource
  void everyThreadOfAPoolKeepsWorkingAfterOverrunsAndBreaks(Unlocking unlocking) throws Exception {
    Service service = service(unlocking);
    Callable<Object> overrun =
        () -> {
          Thread.sleep(LEASE_MS + 200);
          return null;
        };
    Callable<Object> broken =
        () -> {
          breakLock(key);
          client.ping();
          return null;
        };
    runOnPool(THREADS, () -> service.leased(key, overrun));
    runOnPool(THREADS, () -> service.unlimited(key, broken));

    var counter = new AtomicInteger();
    Callable<Object> increment =
        () -> {
          int value = counter.get();
          Thread.sleep(2);
          counter.set(value + 1);
          return null;
        };
    runOnPool(60, () -> service.unlimited(key, () -> service.leased(key, increment)));
    assertEquals(60, counter.get());
    assertTrue(isFree(key));
  }

  @Test
  void aCallInsideAnOverrunWaitsForTheNewHolder() throws Exception {
    Service service = service(Unlocking.IF_HELD);
    var order = new ArrayList<String>();
    Callable<Object> successor =
        () -> {
          untilWaiting(key, 1);
          return order.add("successor");
        };
    service.leased(
        key,
        () -> {
          long token = client.asLock(key).held().token();
          Future<Object> next = pool.submit(() -> service.unlimited(key, successor));
          eventually(() -> holders(key).stream().anyMatch(holder -> holder.token() > token));
          service.leased(key, () -> order.add("nested"));
          assertFalse(client.asLock(key).isHeldByCurrentThread());
          return next.get();
        });
    assertEquals(List.of("successor", "nested"), order);
  }

  private void runOnPool(int count, Callable<Object> task) throws Exception {
    for (Future<Object> result : pool.invokeAll(Collections.nCopies(count, task))) {
      result.get();
    }
  }
}
