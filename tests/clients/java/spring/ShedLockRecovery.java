package application;

import distrilock.LockClient;
import distrilock.shedlock.DistrilockLockProvider;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.SimpleLock;

/** Runs two tasks until the file in its argument exists, and then waits for their next runs. */
public final class ShedLockRecovery {
  private static final Duration AT_LEAST_FOR = Duration.ofSeconds(6);

  public static void main(String[] args) throws InterruptedException {
    System.setErr(System.out);
    try (var client = LockClient.create();
        var otherClient = LockClient.create()) {
      var provider = new DistrilockLockProvider(client);
      SimpleLock plain = provider.lock(task("plain", Duration.ZERO)).orElseThrow();
      LockConfiguration first = task("kept", AT_LEAST_FOR);
      SimpleLock kept = provider.lock(first).orElseThrow();
      while (!Files.exists(Path.of(args[0]))) {
        Thread.sleep(20);
      }
      plain.unlock();
      kept.unlock();
      var other = new DistrilockLockProvider(otherClient);
      other.lock(task("plain", Duration.ZERO)).orElseThrow();
      Instant deadline = Instant.now().plusSeconds(20);
      while (other.lock(task("kept", Duration.ZERO)).isEmpty()) {
        if (Instant.now().isAfter(deadline)) {
          throw new AssertionError("the name is still reserved");
        }
        Thread.sleep(20);
      }
      if (Instant.now().plusMillis(10).isBefore(first.getLockAtLeastUntil())) {
        throw new AssertionError("the task ran again within lockAtLeastFor");
      }
    }
  }

  private static LockConfiguration task(String name, Duration atLeastFor) {
    return new LockConfiguration(Instant.now(), name, Duration.ofHours(1), atLeastFor);
  }
}
