package distrilock;

import distrilock.Transport.Call;
import distrilock.Transport.Exchange;
import distrilock.Transport.Reply;
import java.lang.System.Logger.Level;
import java.net.URI;
import java.util.HashMap;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * One call that acquires a lease. The key is chosen before the first request, so that a retry finds
 * a grant whose response was lost, and a failed call can withdraw it.
 */
final class Acquisition {
  /** The server's default limit for one wait [H-7]. */
  private static final long WAIT_MS_MAX = 600_000;

  private static final long PROBE_INTERVAL_MS = 3_000;

  /** How long a failed call waits for its withdrawal, which then continues in the background. */
  private static final long WITHDRAW_MS = 1_000;

  /** How many grants may expire on their way here. The TTL could be below the round trip time. */
  private static final int LATE_GRANTS_MAX = 3;

  private final Transport transport;
  private final LockRequest request;
  private final Map<String, Object> profile;
  private final String key;

  /** Whether the caller chose the key. Other processes may then rely on the same lease. */
  private final boolean isKeyShared;

  private final long startedMs = Tasks.nowMs();
  private final CompletableFuture<Void> aborted = new CompletableFuture<>();

  /** Whether a server may have a waiter or a grant for the key. */
  private boolean needsWithdrawal;

  private Exchange exchange;

  /** When a server was last known to work. */
  private long reachedMs = startedMs;

  Acquisition(Transport transport, LockRequest request, Map<String, Object> profile, String key) {
    this.transport = transport;
    this.request = request;
    this.profile = profile;
    this.isKeyShared = key != null;
    this.key = isKeyShared ? key : UUID.randomUUID().toString();
  }

  /** Makes {@link #run} fail because the client is closing. Any thread may call it. */
  void abort() {
    aborted.complete(null);
  }

  Lease run() throws InterruptedException {
    try {
      for (int grants = 1; ; grants++) {
        try {
          var lease = new Lease(transport, key, awaitGrant());
          lease.refreshIfLate();
          checkCancelled();
          return lease;
        } catch (LockLostException e) {
          if (grants == LATE_GRANTS_MAX) {
            throw e;
          }
        }
      }
    } catch (InterruptedException | RuntimeException e) {
      if (needsWithdrawal) {
        Tasks.awaitUninterruptibly(Tasks.POOL.submit(this::withdraw), WITHDRAW_MS);
      }
      throw e;
    }
  }

  private Reply awaitGrant() throws InterruptedException {
    String idempotencyKey = UUID.randomUUID().toString();
    int failures = 0;
    while (true) {
      Reply reply = attempt(Math.min(waitLeftMs(), WAIT_MS_MAX), idempotencyKey);
      if (!reply.isUnavailable()) {
        reachedMs = Tasks.nowMs();
        // A retry may have joined an earlier request, whose wait ends sooner.
        if (reply.error() instanceof LockBusyException && waitLeftMs() > 0) {
          continue;
        }
        return reply.orThrow();
      }
      transport.avoid(exchange.server);
      failures++;
      boolean hasTriedAll = failures > transport.servers().size();
      boolean isWaitOver = hasTriedAll && waitLeftMs() == 0 && !request.maxWait.isZero();
      if (isWaitOver || Tasks.nowMs() - reachedMs >= transport.connectTimeoutMs) {
        return reply.orThrow();
      }
      Tasks.await(aborted, Tasks.backoffMs(failures));
    }
  }

  private long waitLeftMs() {
    if (request.maxWait == null) {
      return Long.MAX_VALUE;
    }
    return Math.max(
        0, TimeUnit.MILLISECONDS.convert(request.maxWait) - (Tasks.nowMs() - startedMs));
  }

  private Reply attempt(long waitMs, String idempotencyKey) throws InterruptedException {
    checkCancelled();
    var body = new HashMap<>(request.fields);
    body.put("wait", waitMs);
    body.put("client", profile);
    URI server = transport.servers().get(0);
    exchange = transport.start(server, new Call("POST", "/v1/locks", key, idempotencyKey, body));
    boolean wasUncertain = needsWithdrawal;
    needsWithdrawal = true;
    awaitResponse(Tasks.nowMs() + waitMs + Transport.RESPONSE_MS);
    checkCancelled();
    Reply reply = exchange.finish(0);
    needsWithdrawal = wasUncertain || reply.error() == null || reply.isUncertain();
    return reply;
  }

  /** HTTP has no heartbeats, so a second request tells a long wait from a dead server. */
  private void awaitResponse(long untilMs) throws InterruptedException {
    var ended = CompletableFuture.anyOf(exchange.reply, aborted);
    boolean isConfirmed = false;
    while (!Tasks.await(ended, Math.min(PROBE_INTERVAL_MS, untilMs - Tasks.nowMs()))) {
      if (Tasks.nowMs() >= untilMs) {
        break;
      }
      Exchange probe = transport.start(exchange.server, new Call("GET", "/v1/lease", key, null));
      try {
        Tasks.await(
            CompletableFuture.anyOf(ended, probe.reply),
            Math.min(Transport.RESPONSE_MS, untilMs - Tasks.nowMs()));
      } finally {
        probe.finish(0);
      }
      if (probe.reply.join().isUnavailable()) {
        break;
      }
      isConfirmed = true;
    }
    if (isConfirmed) {
      reachedMs = Tasks.nowMs();
    }
  }

  private void checkCancelled() throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException("Interrupted while acquiring " + request.names + ".");
    }
    if (aborted.isDone()) {
      throw LockException.clientClosed();
    }
  }

  /**
   * Removes the key's waiter or grant [H-66]. A cancel can overtake the acquire, so it only counts
   * if it was sent after the acquire had ended.
   */
  private void withdraw() {
    if (isKeyShared) {
      exchange.finish(0);
      return;
    }
    var cancel = new Call("POST", "/v1/lease/cancel", key, null);
    long untilMs = Tasks.nowMs() + transport.connectTimeoutMs;
    for (int round = 0; !exchange.reply.isDone() && Tasks.nowMs() < untilMs; round++) {
      Reply reply = transport.start(exchange.server, cancel).finish(Transport.RESPONSE_MS);
      boolean isGranted = reply.error() instanceof InvalidRequestException;
      if (isGranted || reply.isUnavailable()) {
        break;
      }
      Tasks.awaitUninterruptibly(exchange.reply, Tasks.backoffMs(round));
    }
    exchange.finish(0);
    try {
      try {
        transport.call(cancel);
      } catch (InvalidRequestException e) {
        // The lease has been granted, and a cancel without its token cannot release it.
        Reply grant = transport.call(new Call("GET", "/v1/lease", key, null));
        new Lease(transport, key, grant).release();
      }
    } catch (LockLostException e) {
      // Nothing was granted, or the grant has ended.
    } catch (LockException e) {
      Tasks.LOG.log(
          Level.WARNING,
          "Cannot withdraw the request for "
              + request.names
              + ". If it was granted, it expires with its TTL.",
          e);
    }
  }
}
