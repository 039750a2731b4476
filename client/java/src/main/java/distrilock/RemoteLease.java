package distrilock;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.OptionalInt;
import java.util.UUID;
import java.util.concurrent.locks.ReentrantLock;

/** What this process knows about a lease. */
final class RemoteLease implements Lease {
  private final SessionPool pool;
  private final String key;
  private final Message grant;
  private final List<Grant> grants;
  private final boolean isNew;

  /** Admits one request at a time, so that an old response cannot undo a shorter TTL. */
  private final ReentrantLock busy = new ReentrantLock();

  /** The latest that the server has reported [P-147]. */
  private long version;

  private boolean isReleased;
  private volatile Moment deadline;

  RemoteLease(SessionPool pool, String key, Message grant, Moment sent, boolean isNew) {
    this.isNew = isNew;
    this.pool = pool;
    this.key = key;
    this.grant = grant;
    grants = grant.toGrants(pool.settings.prefix);
    update(grant, sent);
  }

  /** Sends {@code getLease} or {@code startAttempt}, with additional fields. */
  static Lease find(SessionPool pool, String op, LeaseId id, Map<String, Object> fields) {
    if (pool.isClosed()) {
      throw LockException.clientClosed();
    }
    fields.putAll(selector(pool, id));
    LeaseCall call = new LeaseCall(pool, op, fields).execute();
    return new RemoteLease(pool, id.key(), call.response, call.sent, false);
  }

  /** Returns the fields of one call. The id tells its resends from a redelivery [P-204]. */
  static Map<String, Object> attemptFields(int attempt) {
    return Json.object("attempt", attempt, "attemptId", UUID.randomUUID().toString());
  }

  private static Map<String, Object> selector(SessionPool pool, LeaseId id) {
    Long token = id.token() == 0 ? null : id.token();
    return Json.object("name", pool.settings.qualify(id.name()), "key", id.key(), "token", token);
  }

  @Override
  public List<Grant> grants() {
    return grants;
  }

  @Override
  public Mode mode() {
    return Mode.of(grant.string("mode"));
  }

  @Override
  public LeaseId id() {
    return new LeaseId(name(), key, token());
  }

  @Override
  public boolean isNew() {
    return isNew;
  }

  @Override
  public OptionalInt attempt() {
    int attempt = (int) grant.number("attempt");
    return grant.has("attempt") ? OptionalInt.of(attempt) : OptionalInt.empty();
  }

  @Override
  public Duration remaining() {
    Moment until = deadline;
    return Duration.ofMillis(until == null ? 0 : Math.max(until.remainingMs(), 0));
  }

  @Override
  public String toString() {
    return "lease on " + name();
  }

  /** Finds out what is left of a lease that has just been acquired. */
  void confirm() {
    refresh(isNew() ? "renewLease" : "getLease", selector(pool, id()));
  }

  @Override
  public void renew(Duration ttl) {
    renew(LockRequest.toLifetimeMs("ttl", ttl), null);
  }

  @Override
  public void renew(Duration ttl, Duration atLeast) {
    renew(LockRequest.toLifetimeMs("ttl", ttl), Moment.toMs("atLeast", atLeast));
  }

  private void renew(long ttlMs, Long atLeastMs) {
    busy.lock();
    try {
      // A shorter TTL may take effect although its response never arrives [P-43].
      Moment limit = Moment.now().safeDeadline(ttlMs, ttlMs);
      if (deadline != null && limit.isBefore(deadline)) {
        deadline = limit;
      }
      var fields = selector(pool, id());
      fields.putAll(Json.object("ttl", ttlMs, "atLeast", atLeastMs, "version", version));
      refresh("renewLease", fields);
    } finally {
      busy.unlock();
    }
  }

  private void refresh(String op, Map<String, Object> fields) {
    try {
      LeaseCall call = new LeaseCall(pool, op, fields).execute();
      update(call.response, call.sent);
    } catch (LockLostException e) {
      deadline = null;
      throw e;
    } catch (LockException e) {
      if (!e.is("STALE_VERSION") || fields.remove("version") == null) {
        throw e;
      }
      // Without a version, the renewal cannot shorten what the later change has promised.
      refresh(op, fields);
    }
  }

  private void update(Message response, Moment sent) {
    version = response.number("version");
    deadline = sent.safeDeadline(response.number("expiresIn"), response.number("expiresIn"));
  }

  @Override
  public void release() {
    busy.lock();
    try {
      deadline = null;
      while (!isReleased) {
        isReleased = tryRelease();
      }
    } finally {
      busy.unlock();
    }
  }

  /** Returns false if the version was out of date. */
  private boolean tryRelease() {
    var fields = selector(pool, id());
    fields.put("version", version);
    var call = new LeaseCall(pool, "releaseLease", fields);
    try {
      call.execute();
    } catch (LockException e) {
      if (e.is("STALE_VERSION")) {
        version = call.response.object("error").number("version");
        return false;
      }
      if (!(e instanceof LockLostException && call.isUncertain)) {
        throw e;
      }
    }
    return true;
  }
}
