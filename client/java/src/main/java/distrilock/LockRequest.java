package distrilock;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.LongSupplier;
import java.util.stream.Stream;

/**
 * What to lock, and how. A request is an immutable value: each method returns a changed copy. An
 * option that is out of range causes an {@link InvalidRequestException}.
 *
 * <pre>{@code
 * LockRequest.of("catalog").mode(Mode.SHARED).maxWait(Duration.ofSeconds(5))
 * }</pre>
 */
public final class LockRequest {
  /** What the server rounds a shorter TTL or maximum hold up to [P-34]. */
  static final long LIFETIME_MS_MIN = 100;

  final List<String> names;

  /** The options, as the protocol names them. */
  private final Map<String, Object> options;

  private LockRequest(List<String> names, Map<String, Object> options) {
    this.names = names;
    this.options = options;
  }

  /** Locks one name of up to 1,024 bytes without control characters, or up to 256 atomically. */
  public static LockRequest of(String... names) {
    if (names.length == 0) {
      throw new InvalidRequestException("A lock request requires at least one name.");
    }
    var distinct = names.length == 1 ? List.of(names) : Stream.of(names).distinct().toList();
    return new LockRequest(distinct, Map.of());
  }

  /** Sets the mode. Default: exclusive. */
  public LockRequest mode(Mode mode) {
    return with("mode", mode.code);
  }

  /**
   * Limits the time in the queue, after which the request throws {@link LockBusyException}. With
   * zero, it does not queue, and throws {@link UnavailableException} as soon as every server has
   * failed. A silent server causes that error 2 s after the wait. Default, and beyond 24 days: no
   * limit.
   */
  public LockRequest maxWait(Duration maxWait) {
    long waitMs = Moment.toMs("maxWait", maxWait);
    return with("wait", waitMs > Integer.MAX_VALUE ? Moment.FOREVER_MS : waitMs);
  }

  /**
   * Makes the lock expire this long after its last renewal. A lease requires a TTL. The client
   * renews other locks automatically, so they survive only outages well below their TTL.
   */
  public LockRequest ttl(Duration ttl) {
    return with("ttl", toLifetimeMs("ttl", ttl));
  }

  /** Ends the lock this long after its grant, which bounds how long a hung thread blocks others. */
  public LockRequest maxHold(Duration maxHold) {
    return with("maxHold", toLifetimeMs("maxHold", maxHold));
  }

  /** Keeps the names locked this long after the grant, even if the lock is released sooner. */
  public LockRequest atLeast(Duration atLeast) {
    return with("atLeast", Moment.toMs("atLeast", atLeast));
  }

  /**
   * Makes the name a semaphore with 1 to 10,000 slots. The request is granted only if at most that
   * many are then in use. Each slot has its own token sequence.
   */
  public LockRequest slots(int slots) {
    return with("slots", slots);
  }

  /** Acquires this many slots of a semaphore atomically, instead of one. */
  public LockRequest take(int count) {
    return with("take", count);
  }

  /** Acquires only this many of the names, as they become free. See {@link Granted#grants}. */
  public LockRequest any(int count) {
    return with("any", count);
  }

  /** Queues ahead of waiters with a lower priority, from -1,000 to 1,000. Default: 0. */
  public LockRequest priority(int priority) {
    return with("priority", priority);
  }

  /**
   * Names the task that makes the request, in up to 64 bytes. A request that would complete a cycle
   * of waiting owners throws {@link DeadlockException}.
   */
  public LockRequest owner(String owner) {
    return with("owner", owner);
  }

  /** Tells operators and other clients why you need the lock, in up to 256 bytes. */
  public LockRequest reason(String reason) {
    return with("reason", reason);
  }

  /** Attaches up to 8 metadata labels. */
  public LockRequest labels(Map<String, String> labels) {
    return with("labels", Map.copyOf(labels));
  }

  /**
   * For a lease with your own key, never extends an existing lease. If the key already holds or
   * awaits one of the names, the request throws {@link LockBusyException} at once and changes
   * nothing.
   */
  public LockRequest onlyNew() {
    return with("onlyNew", true);
  }

  /** Returns the names, without duplicates. */
  public List<String> names() {
    return names;
  }

  /** Returns the requested mode. */
  public Mode mode() {
    return has("mode") ? Mode.of((String) options.get("mode")) : Mode.EXCLUSIVE;
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof LockRequest request
        && names.equals(request.names)
        && options.equals(request.options);
  }

  @Override
  public int hashCode() {
    return Objects.hash(names, options);
  }

  @Override
  public String toString() {
    return "LockRequest" + names + options;
  }

  /** Shows the lock as that of a "job" or a "leader" in the tools [P-155]. */
  LockRequest kind(String kind) {
    return with("kind", kind);
  }

  private LockRequest with(String option, Object value) {
    var changed = new HashMap<>(options);
    changed.put(option, Objects.requireNonNull(value, option));
    return new LockRequest(names, changed);
  }

  static long toLifetimeMs(String parameter, Duration duration) {
    if (duration.isZero()) {
      throw new InvalidRequestException(parameter + " must be positive, but is " + duration);
    }
    return Moment.toMs(parameter, duration);
  }

  boolean has(String option) {
    return options.containsKey(option);
  }

  boolean isTry() {
    return waitMs() == 0;
  }

  boolean isSemaphore() {
    return has("slots");
  }

  int neededNames() {
    return (Integer) options.getOrDefault("any", names.size());
  }

  LockRequest withNames(List<String> others) {
    return new LockRequest(others, options);
  }

  /** Whether the grant is the sum of one ordinary lock for each name. */
  boolean locksEachName() {
    return !isSemaphore() && neededNames() == names.size();
  }

  /** Returns what a reentrant lock counts: each name, or else one value for the whole request. */
  List<?> resources() {
    if (locksEachName()) {
      return names;
    }
    Object slots = options.getOrDefault("slots", 0);
    return List.of(
        List.of(Set.copyOf(names), neededNames(), slots, options.getOrDefault("take", 1)));
  }

  /** Returns the requested {@code ttl} or {@code maxHold}, before it is rounded up. */
  long requestedMs(String option) {
    return (Long) options.getOrDefault(option, Moment.FOREVER_MS);
  }

  /** Returns the effective {@code ttl} or {@code maxHold}, or {@link Moment#FOREVER_MS}. */
  long lifetimeMs(String option) {
    return has(option) ? Math.max((Long) options.get(option), LIFETIME_MS_MIN) : Moment.FOREVER_MS;
  }

  long lifetimeMs() {
    return Math.min(lifetimeMs("ttl"), lifetimeMs("maxHold"));
  }

  private long waitMs() {
    return has("wait") ? (Long) options.get("wait") : Moment.FOREVER_MS;
  }

  Operation.Limits limits(Settings settings) {
    long timeoutMs = Math.min(waitMs() + Session.RESPONSE_TIMEOUT_MS, Moment.FOREVER_MS);
    return new Operation.Limits(settings.graceMs, timeoutMs, isTry());
  }

  /** Returns the fields of an acquire or lease request, whose wait begins now. */
  Map<String, Object> toFields(Settings settings) {
    var fields = new HashMap<>(options);
    if (names.size() == 1 && !has("any")) {
      fields.put("name", settings.qualify(names.get(0)));
    } else {
      fields.put("names", names.stream().map(settings::qualify).toList());
    }
    if (waitMs() == Moment.FOREVER_MS) {
      fields.remove("wait");
    } else if (!isTry()) {
      Moment start = Moment.now();
      // A wait of 0 would turn TIMEOUT into BUSY.
      fields.put("wait", (LongSupplier) () -> Math.max(waitMs() - start.elapsedMs(), 1));
    }
    return fields;
  }
}
