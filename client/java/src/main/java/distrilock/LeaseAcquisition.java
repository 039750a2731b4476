package distrilock;

import java.util.HashMap;
import java.util.Map;
import java.util.UUID;

/** One request for a lease. Its result is the call that has succeeded. */
final class LeaseAcquisition extends Operation<Call> {
  private final LockRequest request;
  private final Map<String, Object> fields;
  private final Thread thread = Thread.currentThread();
  private final TraceParent traceParent = TraceParent.current();
  private final String key;
  private final boolean isKeyGenerated;

  private LeaseAcquisition(
      SessionPool pool, LockRequest request, Map<String, Object> common, String chosenKey) {
    super(pool, request.limits(pool.settings));
    this.request = request;
    isKeyGenerated = chosenKey == null;
    key = isKeyGenerated ? UUID.randomUUID().toString() : chosenKey;
    fields = new HashMap<>(common);
    fields.put("key", key);
    fields.put("keyGenerated", isKeyGenerated);
    // The idempotency key tells this call's retries from other users of a chosen key. Without a
    // grace period it also stops a late copy, because no resume closes the old connection.
    if (!isKeyGenerated || pool.settings.graceMs == 0) {
      fields.put("idempotencyKey", UUID.randomUUID().toString());
    }
  }

  /** Waits for a lease. The key and the attempt may be null. */
  static Lease acquire(SessionPool pool, LockRequest request, String key, Integer attempt)
      throws InterruptedException {
    if (!request.has("ttl")) {
      throw new InvalidRequestException("A lease requires a TTL: call ttl on the request.");
    }
    Threads.checkInterrupt();
    Map<String, Object> fields = request.toFields(pool.settings);
    if (attempt != null) {
      fields.putAll(RemoteLease.attemptFields(attempt));
    }
    for (int lostGrants = 0; ; lostGrants++) {
      try {
        return new LeaseAcquisition(pool, request, fields, key).awaitLease();
      } catch (LockLostException e) {
        if (e.is("STALE_TOKEN") || lostGrants == Acquisition.LOST_GRANTS_MAX) {
          throw e;
        }
      }
    }
  }

  private Lease awaitLease() throws InterruptedException {
    Call call = start().await();
    // With a generated key, only a retry of this call can have found the lease.
    boolean isNew = isKeyGenerated || call.response.isTrue("new");
    var lease = new RemoteLease(pool, key, call.response, call.sent, isNew);
    // After a wait, the time of the grant is unknown, and the server may require a renewal [P-113].
    if (lease.remaining().toMillis() < call.response.number("ttl") * 85 / 100) {
      try {
        lease.confirm();
      } catch (LockException e) {
        pool.monitor.run(() -> discard(call, null));
        throw e;
      }
    }
    return lease;
  }

  @Override
  void attempt() {
    DeadlockException deadlock = pool.nesting.check(thread, request);
    if (deadlock == null) {
      var call = new Call("lease", fields, this::complete);
      call.beforeWrite = hello -> traceParent.addTo(fields, hello);
      send(call);
    } else {
      fail(deadlock);
    }
  }

  private void complete(Call call, LockException error) {
    if (error == null) {
      succeed(call);
    } else {
      onError(error);
    }
  }

  /** A cancel does not undo the grant of a lease [P-112], so this still awaits the response. */
  @Override
  void undo(Call call) {
    if (call.writes == 0) {
      session.abandon(call);
    } else {
      call.handler = this::discard;
      session.cancel(call.id);
    }
  }

  /**
   * Releases a lease that the caller will not get. Others may rely on a key that it has chosen,
   * unless the lease had to be new.
   */
  private void discard(Call call, LockException error) {
    if (error == null && (isKeyGenerated || request.has("onlyNew"))) {
      var release = Json.object("key", key, "name", call.response.string("name"));
      release.put("token", call.response.number("token"));
      session.send(Call.persistent("releaseLease", release, (same, failure) -> {}));
    }
  }
}
