package distrilock;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/**
 * A distrilock client. Share one between all threads. It connects on first use, and needs one
 * connection and a few threads for any number of locks and waiters.
 *
 * <pre>{@code
 * try (var client = LockClient.create();
 *     var lock = client.acquire("invoice/42")) {
 *   System.out.println(lock.token());
 * }
 * }</pre>
 *
 * <p>Every request can throw {@link InvalidRequestException}, {@link AccessDeniedException} and
 * {@link UnavailableException}. An interrupt withdraws a waiting request.
 */
public interface LockClient extends AutoCloseable {
  /** Code that runs under a lock and returns a result. */
  @FunctionalInterface
  interface Work<T, E extends Exception> {
    T run(HeldLock lock) throws E, InterruptedException;
  }

  /** One run of a scheduled job. */
  @FunctionalInterface
  interface Job<E extends Exception> {
    void run(JobContext run) throws E, InterruptedException;
  }

  /** One term as the leader. */
  @FunctionalInterface
  interface Term<E extends Exception> {
    void run(HeldLock lock) throws E, InterruptedException;
  }

  /** Creates a client from the {@code DISTRILOCK_*} variables and the client config file. */
  static LockClient create() {
    return builder().build();
  }

  static Builder builder() {
    return new Builder();
  }

  /** Waits for an exclusive lock. */
  default HeldLock acquire(String name) throws InterruptedException {
    return acquire(LockRequest.of(name));
  }

  /**
   * Waits for a lock, which you must release. Until then it belongs to this thread: {@link #close}
   * waits for it, and it is not reentrant. To hand a lock over, use {@link #acquireAsync}.
   *
   * @throws LockBusyException after the request's {@code maxWait}
   * @throws DeadlockException if the request could wait for a lock of this thread
   */
  HeldLock acquire(LockRequest request) throws InterruptedException;

  /** Returns an exclusive lock, or nothing if it is busy. */
  default Optional<HeldLock> tryAcquire(String name) {
    return tryAcquire(LockRequest.of(name));
  }

  /** Returns a lock, or nothing if it is busy. The request must have no {@code maxWait}. */
  Optional<HeldLock> tryAcquire(LockRequest request);

  /**
   * Waits for a lock that belongs to no thread. Cancelling this future or completing it, as {@code
   * orTimeout} does, withdraws the request. Cancelling a dependent future does not. All futures of
   * a client complete on one thread, so give an executor to stages that block.
   */
  CompletableFuture<HeldLock> acquireAsync(LockRequest request);

  /** Like {@link #withLock(LockRequest, Work)}, with an exclusive lock. */
  default <T, E extends Exception> T withLock(String name, Work<T, E> work)
      throws E, InterruptedException {
    return withLock(LockRequest.of(name), work);
  }

  /**
   * Runs work in this thread under a lock, and interrupts it if the lock is lost. A nested call
   * uses the outer lock if both could be held together, as two shared locks can. With a TTL or a
   * maximum hold, it gets a lock of its own ahead of the waiters instead.
   *
   * @throws LockLostException if the lock was lost, with any exception of the work as its cause
   * @see #acquire(LockRequest)
   */
  <T, E extends Exception> T withLock(LockRequest request, Work<T, E> work)
      throws E, InterruptedException;

  /** Like {@link #asLock(LockRequest)}, with an exclusive lock. */
  default FencedLock asLock(String name) {
    return asLock(LockRequest.of(name));
  }

  /**
   * Returns a reentrant lock. This client's instances for the same mode count together, name by
   * name, so a thread acquires only the names that it does not hold yet. With a {@code maxWait},
   * {@code lock()} can throw {@link LockBusyException}.
   */
  FencedLock asLock(LockRequest request);

  /** Returns a reentrant lock that is interchangeable only with those of an equal scope. */
  FencedLock asLock(LockRequest request, Object scope);

  /**
   * Returns a shared and an exclusive {@link FencedLock}. A writer may take the read lock, and
   * downgrades by releasing the write lock. An upgrade throws {@link DeadlockException}.
   */
  FencedReadWriteLock asReadWriteLock(String name);

  /**
   * Waits for a lease with a random key. The request needs a {@code ttl}. This fails like {@link
   * #acquire(LockRequest)}, but a waiter queues again after a reconnect.
   */
  Lease lease(LockRequest request) throws InterruptedException;

  /**
   * Waits for a lease with your own key, or extends the one that the key already holds to at least
   * the request's TTL. If this call fails, the key may still get the lease.
   *
   * @param key 1 to 255 printable ASCII characters without spaces
   */
  Lease lease(LockRequest request, String key) throws InterruptedException;

  /** Also starts an attempt, as {@link #startAttempt(LeaseId, int)} does. */
  Lease lease(LockRequest request, String key, int attempt) throws InterruptedException;

  /**
   * Returns a lease that was acquired earlier, possibly by another process, without renewing it.
   *
   * @throws LockLostException if the lease has ended, or has an attempt with another token
   */
  Lease restoreLease(LeaseId id);

  /**
   * Takes a lease over for one delivery of a queued job. The attempt has a higher token, and
   * earlier attempts can no longer renew or release the lease. Release it only if the job has
   * succeeded, because a retry needs it.
   *
   * @param attempt your queue's number for the delivery, from 0. A repeat is a new attempt too.
   * @throws LockLostException if a later attempt has started, or the lease has ended
   */
  Lease startAttempt(LeaseId id, int attempt);

  /** Also extends the lease to at least {@code ttl}, instead of its current TTL. */
  Lease startAttempt(LeaseId id, int attempt, Duration ttl);

  /** Like {@link #once(LockRequest, JobSchedule, Job)}, with default options. */
  default <E extends Exception> JobResult once(String name, JobSchedule schedule, Job<E> job)
      throws E, InterruptedException {
    return once(LockRequest.of(name), schedule, job);
  }

  /**
   * Runs a job as {@link #withLock(LockRequest, Work)} does, unless it has succeeded in the current
   * period. While another client runs it, this waits until the period ends, and takes over if that
   * run fails. A success that cannot be recorded throws and may be repeated, so make the job
   * idempotent.
   */
  <E extends Exception> JobResult once(LockRequest request, JobSchedule schedule, Job<E> job)
      throws E, InterruptedException;

  /** Like {@link #lead(LockRequest, Duration, Term)}, with a failover of 15 s. */
  default <E extends Exception> void lead(String name, Term<E> term)
      throws E, InterruptedException {
    lead(LockRequest.of(name), Election.DEFAULT_FAILOVER, term);
  }

  /**
   * Campaigns for a name, and runs each term as the leader in this thread. A loss interrupts the
   * term. After that, or if the term returns, this campaigns again. It retries through outages and
   * logs them, and ends only with an exception. To resign, interrupt the thread.
   *
   * @param request the name, and a {@code reason} to publish, such as the leader's address
   * @param failover the longest time until a leader that has failed is replaced, at least 1.5 s. A
   *     leader outlasts a server outage of about half that time.
   */
  <E extends Exception> void lead(LockRequest request, Duration failover, Term<E> term)
      throws E, InterruptedException;

  /** Returns the holders and waiters of a name. That may be out of date when you read it. */
  NameReport who(String name);

  /** Throws unless a server responds and accepts the access key. Takes at most 2 s. */
  void ping();

  /**
   * Reports all locks as lost, and fails waiting and later requests. A {@link Lease} is not
   * affected, and can still be renewed and released.
   *
   * <p>A lock that another live thread has acquired stays held until that thread releases it or
   * ends. After 10 s, this logs a warning and returns, and the client keeps the lock in the
   * background. Other locks are freed at once. This does not wait for a lock with a lease time, or
   * inside {@code withLock}, {@code once} or {@code lead}.
   */
  @Override
  void close();

  /** Settings that take precedence over the environment and the client config file. */
  final class Builder {
    List<String> servers;
    Supplier<String> accessKey;
    Supplier<SSLContext> sslContext;
    String name;
    String prefix = "";
    long graceMs = Settings.SERVER_GRACE;
    long connectTimeoutMs = 10_000;
    boolean closesOnExit = true;

    private Builder() {}

    /**
     * Sets the addresses in failover order: {@code host[:port]} or, for TLS, {@code
     * distrilocks://host[:port]}. Default: {@code DISTRILOCK_SERVER}, or this machine.
     */
    public Builder servers(String... addresses) {
      if (addresses.length == 0) {
        throw new InvalidRequestException("servers requires at least one address.");
      }
      servers = List.of(addresses);
      return this;
    }

    /**
     * Sets the access key, for each connection. Default: the file in {@code
     * DISTRILOCK_ACCESS_KEY_FILE}, or else {@code DISTRILOCK_ACCESS_KEY}.
     */
    public Builder accessKey(Supplier<String> accessKey) {
      this.accessKey = Objects.requireNonNull(accessKey, "accessKey");
      return this;
    }

    /**
     * Trusts the CAs in a PEM file. Default: {@code DISTRILOCK_CA_FILE}, the certificates in {@code
     * DISTRILOCK_CA}, or the JVM's CAs.
     */
    public Builder caFile(Path path) {
      sslContext = Settings.caFile(path);
      return this;
    }

    /** Sets up TLS yourself, instead of {@link #caFile}. */
    public Builder sslContext(SSLContext context) {
      Objects.requireNonNull(context, "context");
      sslContext = () -> context;
      return this;
    }

    /** Sets the name that operators and other clients see. Default: the main class or JAR. */
    public Builder name(String name) {
      this.name = Objects.requireNonNull(name, "name");
      return this;
    }

    /** Adds a prefix, such as {@code billing/}, to the names that you pass. */
    public Builder prefix(String prefix) {
      this.prefix = Objects.requireNonNull(prefix, "prefix");
      return this;
    }

    /**
     * Sets how long the server keeps locks and queue positions after it last heard from the client,
     * and therefore how long a crashed JVM blocks others. With zero, locks end with the connection,
     * and only fencing protects the resource. Otherwise it is at least 1 s. Default: the server's
     * {@code --default-grace}, normally 30 s.
     */
    public Builder grace(Duration grace) {
      long ms = Moment.toMs("grace", grace);
      if (ms > 0 && ms < 1_000) {
        throw new InvalidRequestException("grace must be zero or at least 1 s, but is " + grace);
      }
      graceMs = ms;
      return this;
    }

    /** Sets how long a request waits for a server to become reachable. Default: 10 s. */
    public Builder connectTimeout(Duration timeout) {
      connectTimeoutMs = LockRequest.toLifetimeMs("connectTimeout", timeout);
      return this;
    }

    /**
     * Sets whether a shutdown hook closes the client. Hooks run concurrently, so turn this off if
     * your own hook needs locks, and close the client there. Default: true.
     */
    public Builder closeOnExit(boolean closesOnExit) {
      this.closesOnExit = closesOnExit;
      return this;
    }

    /**
     * Creates the client without connecting.
     *
     * @throws InvalidRequestException if an address or a file is invalid
     */
    public LockClient build() {
      return new DefaultLockClient(this);
    }
  }
}
