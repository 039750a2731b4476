package distrilock;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;

/**
 * What to lock, and how. A request is immutable: each method returns a changed copy.
 *
 * <pre>{@code
 * LockRequest.of("catalog").mode(Mode.SHARED).maxWait(Duration.ofSeconds(5))
 * }</pre>
 */
public final class LockRequest {
  final List<String> names;
  final Map<String, Object> fields;

  /** Null if the wait is unlimited. */
  final Duration maxWait;

  private LockRequest(List<String> names, Map<String, Object> fields, Duration maxWait) {
    this.names = names;
    this.fields = fields;
    this.maxWait = maxWait;
  }

  /** Locks one name, or several atomically. */
  public static LockRequest of(String... names) {
    if (names.length == 0) {
      throw new InvalidRequestException("A lock request requires at least one name.");
    }
    var request = new LockRequest(List.of(names), Map.of(), null);
    return names.length == 1
        ? request.with("name", names[0])
        : request.with("names", request.names);
  }

  /** Sets the mode. Default: exclusive. */
  public LockRequest mode(Mode mode) {
    return with("mode", mode.code);
  }

  /** Limits the wait for a busy lock. Zero fails at once. Default: no limit. */
  public LockRequest maxWait(Duration maxWait) {
    if (maxWait.isNegative()) {
      throw new InvalidRequestException("maxWait must not be negative, but is " + maxWait + ".");
    }
    return new LockRequest(names, fields, maxWait);
  }

  /** Sets how long the lock lasts after its last renewal. Default: 30 s. */
  public LockRequest ttl(Duration ttl) {
    return with("ttl", TimeUnit.MILLISECONDS.convert(ttl));
  }

  /** Makes the name a semaphore with this many slots, and requests one of them. */
  public LockRequest slots(int slots) {
    return with("slots", slots);
  }

  /** Tells operators and waiters why you hold the lock. */
  public LockRequest reason(String reason) {
    return with("reason", reason);
  }

  private LockRequest with(String field, Object value) {
    var changed = new HashMap<>(fields);
    changed.put(field, value);
    return new LockRequest(names, changed, maxWait);
  }
}
