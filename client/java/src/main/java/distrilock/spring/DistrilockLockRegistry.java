package distrilock.spring;

import distrilock.LockClient;
import distrilock.LockRequest;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.locks.Lock;
import org.springframework.integration.support.locks.LockRegistry;

/**
 * A registry for Spring Integration 7. Its locks are those of {@link
 * LockClient#asLock(LockRequest)}.
 */
public final class DistrilockLockRegistry implements LockRegistry<Lock> {
  private final LockClient client;
  private final String prefix;
  private final Duration ttl;

  /** Locks {@code prefix} followed by the key's {@code toString()}, with a TTL of 30 s. */
  public DistrilockLockRegistry(LockClient client, String prefix) {
    this(client, prefix, Duration.ofSeconds(30));
  }

  /** Also sets how long a lock outlasts a crash of its holder. */
  public DistrilockLockRegistry(LockClient client, String prefix, Duration ttl) {
    this.client = client;
    this.prefix = prefix;
    this.ttl = ttl;
  }

  @Override
  public Lock obtain(Object key) {
    return client.asLock(LockRequest.of(prefix + Objects.requireNonNull(key)).ttl(ttl));
  }
}
