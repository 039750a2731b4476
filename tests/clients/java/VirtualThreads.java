import distrilock.LockClient;
import distrilock.LockRequest;
import java.time.Duration;
import java.util.ArrayList;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/**
 * Makes virtual threads wait in every way. It runs on one carrier thread, so a waiter that was
 * pinned would keep the holder from ever releasing the lock.
 */
class VirtualThreads {
  private static int counter;

  public static void main(String[] args) throws Exception {
    try (var client = LockClient.create();
        var executor = Executors.newVirtualThreadPerTaskExecutor()) {
      var results = new ArrayList<Future<?>>();
      for (int i = 0; i < 100; i++) {
        results.add(executor.submit(() -> client.withLock("a", lock -> increment())));
        results.add(executor.submit((Callable<?>) () -> incrementUnderLock(client)));
        results.add(executor.submit((Callable<?>) () -> incrementUnderLease(client)));
      }
      for (var result : results) {
        result.get();
      }
      System.out.println("counter: " + counter);
    }
  }

  private static int incrementUnderLock(LockClient client) throws InterruptedException {
    var lock = client.asLock("a");
    // An interrupt closes a socket that a virtual thread is using.
    Thread.currentThread().interrupt();
    lock.lock();
    Thread.interrupted();
    try {
      return increment();
    } finally {
      lock.unlock();
    }
  }

  private static int incrementUnderLease(LockClient client) throws InterruptedException {
    var lease = client.lease(LockRequest.of("a").ttl(Duration.ofMinutes(1)));
    try {
      return increment();
    } finally {
      lease.release();
    }
  }

  private static int increment() throws InterruptedException {
    int value = counter;
    Thread.sleep(1);
    return counter = value + 1;
  }
}
