package application;

import static distrilock.Operator.*;
import static org.junit.jupiter.api.Assertions.*;

import distrilock.HeldLock;
import distrilock.LockClient;
import distrilock.LockLostException;
import distrilock.spring.TransactionalLocks;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.stream.Stream;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

@Timeout(value = 30, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class TransactionTest {
  static class Counter {
    private final TransactionalLocks locks;
    private final JdbcTemplate database;

    Counter(TransactionalLocks locks, JdbcTemplate database) {
      this.locks = locks;
      this.database = database;
      database.execute("CREATE TABLE counter AS SELECT 0 AS total");
    }

    @Transactional
    public void increment(String name, Runnable beforeCommit) {
      locks.lock(name);
      database.update("UPDATE counter SET total = ?", total() + 1);
      beforeCommit.run();
    }

    public int total() {
      return database.queryForObject("SELECT total FROM counter", Integer.class);
    }
  }

  @AutoClose static final ConfigurableApplicationContext context = Application.start(Counter.class);
  final Counter counter = context.getBean(Counter.class);
  final String name = "test/" + UUID.randomUUID();

  @BeforeEach
  void resetTheCounter() {
    context.getBean(JdbcTemplate.class).update("UPDATE counter SET total = 0");
  }

  @Test
  void concurrentTransactionsLoseNoUpdate() {
    Stream.generate(() -> inThread(() -> incrementRepeatedly(25)))
        .limit(8)
        .toList()
        .forEach(CompletableFuture::join);
    assertEquals(200, counter.total());
    assertTrue(isFree(name));
  }

  private Void incrementRepeatedly(int times) {
    for (int i = 0; i < times; i++) {
      counter.increment(name, () -> {});
    }
    return null;
  }

  @Test
  void aTransactionMayLockTwiceAndARollbackReleases() {
    Runnable nestAndFail =
        () -> {
          counter.increment(name, () -> {});
          assertFalse(isFree(name));
          throw new ArithmeticException();
        };
    assertThrows(ArithmeticException.class, () -> counter.increment(name, nestAndFail));
    assertEquals(0, counter.total());
    assertTrue(isFree(name));
  }

  @Test
  void aLossPreventsTheCommit() {
    Runnable loseTheLock =
        () -> {
          breakLock(name);
          context.getBean(LockClient.class).ping();
        };
    assertThrows(LockLostException.class, () -> counter.increment(name, loseTheLock));
    assertEquals(0, counter.total());
  }

  @Test
  void refusesToLockAfterTheTransactionHasCompleted() {
    var locks = context.getBean(TransactionalLocks.class);
    var outcome = new CompletableFuture<HeldLock>();
    // This is where Spring runs a @TransactionalEventListener.
    var listener =
        new TransactionSynchronization() {
          @Override
          public void afterCompletion(int status) {
            outcome.completeAsync(() -> locks.lock(name), Runnable::run);
          }
        };
    counter.increment(
        name + "/other", () -> TransactionSynchronizationManager.registerSynchronization(listener));
    assertTrue(isFree(name));
    var failure = assertThrows(CompletionException.class, outcome::join);
    assertInstanceOf(IllegalTransactionStateException.class, failure.getCause());
  }

  @Test
  void requiresATransaction() {
    var locks = context.getBean(TransactionalLocks.class);
    assertThrows(IllegalTransactionStateException.class, () -> locks.lock(name));
    assertTrue(isFree(name));
  }
}
