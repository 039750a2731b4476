package distrilock;

import java.time.Duration;
import java.util.stream.Stream;

/** One call of {@link LockClient#lead}. */
final class Election {
  static final Duration DEFAULT_FAILOVER = Duration.ofSeconds(15);

  private static final long FAILOVER_MS_MIN = 1_500;
  private static final int RENEWALS_PER_FAILOVER = 15;

  /** Prevents a busy loop if the leader's work returns at once. */
  private static final long TERM_MS_MIN = 1_000;

  private static final long WARNING_INTERVAL_MS = 60_000;

  private final SessionPool pool;
  private final LockRequest request;
  private final Operation.Limits limits;
  private final long renewEveryMs;

  /** Turns the failover time into a TTL, a renewal interval and a grace period. */
  Election(SessionPool pool, LockRequest candidacy, Duration failover) {
    long failoverMs = Moment.toMs("failover", failover);
    if (failoverMs < FAILOVER_MS_MIN) {
      throw new InvalidRequestException("failover must be at least 1.5 s, but is " + failover);
    }
    if (Stream.of("wait", "ttl", "mode", "slots").anyMatch(candidacy::has)) {
      throw new InvalidRequestException("maxWait, ttl, mode and slots do not apply to lead.");
    }
    this.pool = pool;
    renewEveryMs = failoverMs / RENEWALS_PER_FAILOVER;
    long ttlMs = failoverMs - renewEveryMs;
    request = candidacy.ttl(Duration.ofMillis(ttlMs)).kind("leader");
    // Leadership outlasts an outage only as long as its session does.
    long graceMs = pool.settings.graceMs == 0 ? 0 : ttlMs;
    limits = new Operation.Limits(graceMs, Moment.FOREVER_MS, true);
  }

  <E extends Exception> void run(LockClient.Term<E> term) throws E, InterruptedException {
    while (true) {
      SessionLock lock = campaign();
      Moment start = Moment.now();
      try {
        Blocks.<Void, E>runAndRelease(
            lock,
            held -> {
              term.run(held);
              return null;
            });
      } catch (LockLostException e) {
        if (!lock.isLost()) {
          throw e; // The term has lost another lock.
        }
      }
      if (pool.isClosed()) {
        throw LockException.clientClosed();
      }
      Thread.sleep(Math.max(TERM_MS_MIN - start.elapsedMs(), 0));
    }
  }

  private SessionLock campaign() throws InterruptedException {
    Moment nextWarning = Moment.now();
    for (int attempt = 0; ; attempt++) {
      try {
        Thread thread = Thread.currentThread();
        return new Acquisition(pool, request, thread, limits, renewEveryMs).start().await();
      } catch (LockException e) {
        if (isFinal(e)) {
          throw e;
        }
        if (nextWarning.remainingMs() <= 0) {
          nextWarning = Moment.now().plus(WARNING_INTERVAL_MS);
          Threads.warn("Cannot campaign for " + request.names + "; retrying. " + e, null);
        }
      }
      Thread.sleep(Threads.backoffMs(attempt));
    }
  }

  private boolean isFinal(LockException error) {
    // If the client has connected before, its key or the certificate may be in mid-rotation.
    return pool.isClosed()
        || Stream.of("BAD_REQUEST", "DENIED", "UNSUPPORTED", "DEADLOCK").anyMatch(error::is)
        || (Dialer.isMisconfigured(error) && !pool.dialer.hasConnected());
  }
}
