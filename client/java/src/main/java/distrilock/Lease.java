package distrilock;

import distrilock.Transport.Call;
import distrilock.Transport.Reply;
import distrilock.Transport.StaleVersionException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalInt;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A lock that belongs to a secret {@link #key}. It outlives this process, and ends when it is
 * released or its TTL runs out. Nothing renews it automatically. It is safe for concurrent use.
 */
public final class Lease implements AutoCloseable {
  private record Fenced(String name, long token) {}

  private record Grant(
      String lock, String name, long token, Integer slot, List<Fenced> all, long expiresIn) {}

  private final Transport transport;
  private final String key;
  private final Grant grant;
  private final boolean isNew;
  private final long requestedMs;
  private final AtomicBoolean released = new AtomicBoolean();

  /** The end of {@link #remaining} on the steady clock. */
  private volatile long validUntilMs;

  /** Keeps a request that arrives late from undoing a later one [H-67]. */
  private volatile long version;

  Lease(Transport transport, String key, Reply reply) {
    this.transport = transport;
    this.key = key;
    grant = Transport.JSON.fromJson(reply.body(), Grant.class);
    isNew = reply.body().has("new") && reply.body().get("new").getAsBoolean();
    version = reply.body().get("version").getAsLong();
    requestedMs = reply.sentMs();
    validUntilMs = requestedMs + withoutMargin(grant.expiresIn());
  }

  /** Returns the name, or the first of several. */
  public String name() {
    return grant.name();
  }

  /** Returns the fencing token of {@link #name}. */
  public long token() {
    return grant.token();
  }

  /** Returns the fencing token of each name. */
  public Map<String, Long> tokens() {
    if (grant.all() == null) {
      return Map.of(name(), token());
    }
    var tokens = new LinkedHashMap<String, Long>();
    grant.all().forEach(each -> tokens.put(each.name(), each.token()));
    return Collections.unmodifiableMap(tokens);
  }

  /** Returns the slot of a semaphore, numbered from 0. Each slot has its own token sequence. */
  public OptionalInt slot() {
    return grant.slot() == null ? OptionalInt.empty() : OptionalInt.of(grant.slot());
  }

  /** Returns the secret for {@link LockClient#restoreLease}. Do not log it. */
  public String key() {
    return key;
  }

  /** Returns false if the key already held the lease before the call that returned this object. */
  public boolean isNew() {
    return isNew;
  }

  /** Returns how much longer you may rely on the lease, unless another process ends it. */
  public Duration remaining() {
    return Duration.ofMillis(released.get() ? 0 : Math.max(0, validUntilMs - Tasks.nowMs()));
  }

  /**
   * Makes the lease expire {@code ttl} from now. If the lease has changed since this object last
   * heard from the server, this only extends it, because another process may rely on that change.
   *
   * @throws LockLostException if the lease has ended
   * @throws UnavailableException if no server responds within the connect timeout
   */
  public synchronized void renew(Duration ttl) {
    long ttlMs = TimeUnit.MILLISECONDS.convert(ttl);
    if (ttlMs > 0) {
      // A shorter TTL may take effect although its response never arrives.
      validUntilMs = Math.min(validUntilMs, Tasks.nowMs() + withoutMargin(ttlMs));
    }
    sendRenewal(Map.of("ttl", ttlMs), transport.connectTimeoutMs);
  }

  /**
   * Releases the lease. Further calls do nothing.
   *
   * @throws LockLostException if the lease had already ended
   * @throws UnavailableException if no server responds within the connect timeout. You can call it
   *     again.
   */
  public void release() {
    if (released.getAndSet(true)) {
      return;
    }
    validUntilMs = 0;
    try {
      sendRelease();
    } catch (LockLostException e) {
      throw lost(e);
    } catch (RuntimeException e) {
      released.set(false);
      throw e;
    }
  }

  /** Like {@link #release}, but only logs an outage, because the work itself has succeeded. */
  @Override
  public void close() {
    try {
      release();
    } catch (UnavailableException e) {
      Tasks.LOG.log(Level.WARNING, "Cannot release " + this + ". It expires with its TTL.", e);
    }
  }

  @Override
  public String toString() {
    return "\"%s\" (token %d)".formatted(name(), token());
  }

  /** Gets a fresh deadline after a wait, because the time of the grant is unknown [H-6]. */
  void refreshIfLate() {
    boolean isLate = Tasks.nowMs() - requestedMs >= grant.expiresIn() / 10;
    if (isLate && isNew) {
      sendRenewal(Map.of(), transport.connectTimeoutMs);
    } else if (isLate) {
      update(call("GET", "", null), transport.connectTimeoutMs);
    }
    if (remaining().isZero()) {
      throw new LockLostException(
          "Lock " + this + " expired before it arrived. Use a longer TTL.", null);
    }
  }

  /** Renews with the current TTL, and retries for as long as the lease is valid. */
  void keepAlive() {
    sendRenewal(Map.of(), remaining().toMillis());
  }

  Call call(String method, String suffix, Object body) {
    return new Call(method, "/v1/locks/" + grant.lock() + suffix, key, body);
  }

  private void sendRenewal(Map<String, Long> fields, long budgetMs) {
    var versioned = new HashMap<>(fields);
    versioned.put("version", version);
    try {
      update(call("POST", "/renew", versioned), budgetMs);
    } catch (StaleVersionException e) {
      // Without a version, the renewal cannot shorten what the later change has promised.
      update(call("POST", "/renew", fields), budgetMs);
    }
  }

  private void sendRelease() {
    while (true) {
      try {
        transport.call(call("DELETE", "?version=" + version, null));
        return;
      } catch (StaleVersionException e) {
        version = e.version;
      }
    }
  }

  private void update(Call call, long budgetMs) {
    try {
      Reply reply = transport.call(call, budgetMs);
      version = reply.body().get("version").getAsLong();
      validUntilMs = reply.sentMs() + withoutMargin(reply.body().get("expiresIn").getAsLong());
    } catch (LockLostException e) {
      validUntilMs = 0;
      throw lost(e);
    }
  }

  private LockLostException lost(LockLostException refusal) {
    return new LockLostException(
        "Lock " + this + " was lost: it has expired, or was broken or released.", refusal);
  }

  /** Reserves 2% for clock drift, and 3% (at most 1 s) for the holder to stop. */
  private static long withoutMargin(long ms) {
    return (long) (ms * 0.98 - Math.min(ms * 0.03, 1_000));
  }
}
