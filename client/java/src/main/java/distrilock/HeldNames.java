package distrilock;

import java.time.Duration;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * The result of {@link FencedLock#held} for names that the thread has acquired together with
 * others, or in several steps. Its token must be that of these names.
 */
record HeldNames(List<String> names, List<SessionLock> locks) implements HeldLock {
  @Override
  public List<Grant> grants() {
    return locks.stream()
        .flatMap(lock -> lock.grants().stream())
        .filter(grant -> names.contains(grant.name()))
        .sorted(Comparator.comparing(Grant::name))
        .toList();
  }

  @Override
  public Mode mode() {
    return locks.stream().map(SessionLock::mode).min(Comparator.naturalOrder()).orElseThrow();
  }

  @Override
  public boolean isHeld() {
    return locks.stream().allMatch(SessionLock::isHeld);
  }

  @Override
  public void checkHeld() {
    locks.forEach(SessionLock::checkHeld);
  }

  @Override
  public void onLost(Consumer<LockLostException> listener) {
    var isCalled = new AtomicBoolean();
    Consumer<LockLostException> once =
        loss -> {
          if (isCalled.compareAndSet(false, true)) {
            listener.accept(loss);
          }
        };
    locks.forEach(lock -> lock.onLost(once));
  }

  @Override
  public void expireAfter(Duration ttl) {
    locks.forEach(lock -> lock.expireAfter(ttl));
  }

  @Override
  public void renew() {
    locks.forEach(SessionLock::renew);
  }

  @Override
  public void release() {
    throw new UnsupportedOperationException("Call unlock() instead of releasing " + names + ".");
  }

  @Override
  public CompletableFuture<Void> releaseAsync() {
    return CompletableFuture.runAsync(this::release, Runnable::run);
  }
}
