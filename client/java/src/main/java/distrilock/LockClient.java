package distrilock;

import com.google.gson.JsonObject;
import distrilock.Transport.Call;
import java.lang.System.Logger.Level;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.locks.Lock;
import java.util.function.Function;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/**
 * A distrilock client. Share one between all threads. It connects on first use.
 *
 * <pre>{@code
 * try (var client = LockClient.create();
 *     var lock = client.acquire("invoice/42")) {
 *   System.out.println(lock.token());
 * }
 * }</pre>
 *
 * <p>Every request can throw {@link InvalidRequestException}, {@link AccessDeniedException} and,
 * after the connect timeout, {@link UnavailableException}.
 */
public final class LockClient implements AutoCloseable {
  private static final int JOB_ERROR_LENGTH_MAX = 2_048;

  /** Code that runs under a lock and returns a result. */
  @FunctionalInterface
  public interface Work<T, E extends Exception> {
    T run(HeldLock lock) throws E, InterruptedException;
  }

  /** One run of a scheduled job. */
  @FunctionalInterface
  public interface Job<E extends Exception> {
    void run(HeldLock lock) throws E, InterruptedException;
  }

  private final Transport transport;
  private final Map<String, Object> profile;
  private final Set<HeldLock> locks = ConcurrentHashMap.newKeySet();
  private final Map<ThreadLock.Owner, ThreadLock.Hold> holds = new ConcurrentHashMap<>();

  /** The calls in progress, each with a future for its end. */
  private final Map<Acquisition, Future<?>> pending = new ConcurrentHashMap<>();

  private volatile boolean closed;

  private LockClient(Builder builder) {
    var settings = Settings.resolve(builder.servers, builder.accessKey, builder.sslContext);
    transport = new Transport(settings, builder.connectTimeout.toMillis());
    profile = Map.of("name", builder.name, "pid", ProcessHandle.current().pid());
  }

  /** Creates a client from the {@code DISTRILOCK_*} variables and the client config file. */
  public static LockClient create() {
    return builder().build();
  }

  public static Builder builder() {
    return new Builder();
  }

  /** Waits for an exclusive lock. */
  public HeldLock acquire(String name) throws InterruptedException {
    return acquire(LockRequest.of(name));
  }

  /**
   * Waits for a lock, which is then renewed until you close it.
   *
   * @throws LockBusyException after the request's {@code maxWait}
   * @throws InterruptedException if the thread is interrupted. The request is withdrawn.
   */
  public HeldLock acquire(LockRequest request) throws InterruptedException {
    return acquire(
        request,
        null,
        lease -> {
          var lock = new HeldLock(lease, locks::remove);
          synchronized (lock) {
            locks.add(lock);
            lock.schedule();
          }
          return lock;
        });
  }

  /** Returns an exclusive lock, or nothing if it is busy. */
  public Optional<HeldLock> tryAcquire(String name) {
    return tryAcquire(LockRequest.of(name));
  }

  /** Returns a lock, or nothing if it is busy. Ignores the request's {@code maxWait}. */
  public Optional<HeldLock> tryAcquire(LockRequest request) {
    try {
      return Optional.of(Tasks.uninterruptibly(() -> acquire(request.maxWait(Duration.ZERO))));
    } catch (LockBusyException e) {
      return Optional.empty();
    }
  }

  /** Like {@link #withLock(LockRequest, Work)}, with an exclusive lock. */
  public <T, E extends Exception> T withLock(String name, Work<T, E> work)
      throws E, InterruptedException {
    return withLock(LockRequest.of(name), work);
  }

  /**
   * Runs work in this thread under a lock, and interrupts it if the lock is lost.
   *
   * @throws LockLostException if the lock was lost, with any exception of the work as its cause
   */
  public <T, E extends Exception> T withLock(LockRequest request, Work<T, E> work)
      throws E, InterruptedException {
    try (HeldLock lock = acquire(request)) {
      return lock.guard(work);
    }
  }

  /** Like {@link #asLock(LockRequest)}, with an exclusive lock. */
  public Lock asLock(String name) {
    return asLock(LockRequest.of(name));
  }

  /**
   * Returns a reentrant {@link Lock} without conditions. This client's instances for the same names
   * are interchangeable. After a loss, reentering and the last {@code unlock} throw {@link
   * LockLostException}.
   */
  public Lock asLock(LockRequest request) {
    return new ThreadLock(this, request, holds);
  }

  /** Waits for a lease with a random key. It is not renewed, and outlives this client. */
  public Lease lease(LockRequest request) throws InterruptedException {
    return acquire(request, null, lease -> lease);
  }

  /**
   * Waits for a lease with your own key, or extends the one that the key already holds to at least
   * the request's TTL. If this call fails, the key may still get the lease.
   *
   * @param key 1 to 255 printable ASCII characters without spaces
   */
  public Lease lease(LockRequest request, String key) throws InterruptedException {
    return acquire(request, Objects.requireNonNull(key), lease -> lease);
  }

  /**
   * Returns a lease that was acquired earlier, possibly by another process.
   *
   * @throws LockLostException if the key does not hold the name
   */
  public Lease restoreLease(String name, String key) {
    checkOpen();
    String path = "/v1/lease?name=" + URLEncoder.encode(name, StandardCharsets.UTF_8);
    return new Lease(transport, key, transport.call(new Call("GET", path, key, null)));
  }

  /**
   * Runs a job unless it has already succeeded in the current period. If another client is running
   * it, this waits until the period ends, and takes over if that run fails. A loss interrupts the
   * job as in {@link #withLock(LockRequest, Work)}.
   *
   * @return whether this call ran the job
   */
  public <E extends Exception> boolean once(String name, Schedule schedule, Job<E> job)
      throws E, InterruptedException {
    checkOpen();
    long invokedMs = Tasks.nowMs();
    JsonObject period =
        transport
            .call(new Call("POST", "/v1/jobs/period", null, schedule.fields(invokedMs)))
            .body();
    HeldLock lock;
    try {
      lock =
          acquire(LockRequest.of(name).maxWait(Duration.ofMillis(period.get("wait").getAsLong())));
    } catch (LockBusyException e) {
      return false;
    }
    try (lock) {
      JsonObject start =
          transport.call(lock.lease.call("POST", "/start", schedule.fields(invokedMs))).body();
      if (start.has("warning")) {
        Tasks.LOG.log(Level.WARNING, start.get("warning").getAsString());
      }
      boolean isDue = start.get("run").getAsBoolean();
      if (isDue) {
        runAndRecord(lock, job);
      }
      return isDue;
    }
  }

  /**
   * Fails waiting calls, reports open locks as lost, and releases them. Leases are not affected.
   *
   * <p>A lock that another thread holds through {@code withLock}, {@code once} or {@code asLock}
   * ends only when that thread releases it or its TTL runs out. This waits up to 2 s for the thread.
   */
  @Override
  public void close() {
    closed = true;
    pending.keySet().forEach(Acquisition::abort);
    awaitAll(pending.values());
    awaitAll(List.copyOf(locks).stream().map(HeldLock::abandon).toList());
  }

  private void awaitAll(Iterable<? extends Future<?>> futures) {
    long untilMs = Tasks.nowMs() + transport.connectTimeoutMs;
    futures.forEach(future -> Tasks.awaitUninterruptibly(future, untilMs - Tasks.nowMs()));
  }

  /**
   * The call counts as pending until {@code adopt} returns, so that {@link #close} misses no lock.
   */
  private <T> T acquire(LockRequest request, String key, Function<Lease, T> adopt)
      throws InterruptedException {
    var acquisition = new Acquisition(transport, request, profile, key);
    var ended = new CompletableFuture<Void>();
    pending.put(acquisition, ended);
    try {
      checkOpen();
      return adopt.apply(acquisition.run());
    } finally {
      pending.remove(acquisition);
      ended.complete(null);
    }
  }

  private <E extends Exception> void runAndRecord(HeldLock lock, Job<E> job)
      throws E, InterruptedException {
    try {
      lock.<Void, E>guard(
          held -> {
            job.run(held);
            return null;
          });
    } catch (Exception e) {
      String outcome = e instanceof InterruptedException ? "interrupted" : "failed";
      String error = e.toString();
      try {
        finish(
            lock,
            Map.of(
                "outcome",
                outcome,
                "error",
                error.substring(0, Math.min(error.length(), JOB_ERROR_LENGTH_MAX))));
      } catch (LockException unrecorded) {
        e.addSuppressed(unrecorded);
      }
      throw e;
    }
    finish(lock, Map.of("outcome", "succeeded"));
  }

  private void finish(HeldLock lock, Map<String, String> result) {
    lock.checkHeld();
    transport.call(lock.lease.call("POST", "/finish", result), lock.lease.remaining().toMillis());
  }

  private void checkOpen() {
    if (closed) {
      throw LockException.clientClosed();
    }
  }

  /** Settings that take precedence over the environment and the client config file. */
  public static final class Builder {
    private String servers;
    private Supplier<String> accessKey;
    private SSLContext sslContext;
    private Duration connectTimeout = Duration.ofSeconds(10);
    private String name = programName();

    private Builder() {}

    /**
     * Sets the addresses in failover order, such as {@code https://locks1:13124}. Default: {@code
     * DISTRILOCK_SERVER}.
     */
    public Builder servers(String... addresses) {
      servers = String.join(",", addresses);
      return this;
    }

    /**
     * Sets the source of the access key, which is called for each request. Default: {@code
     * DISTRILOCK_ACCESS_KEY_FILE}.
     */
    public Builder accessKey(Supplier<String> accessKey) {
      this.accessKey = accessKey;
      return this;
    }

    /** Sets whom to trust. Default: {@code DISTRILOCK_CA_FILE}, or else the JVM's trust store. */
    public Builder sslContext(SSLContext sslContext) {
      this.sslContext = sslContext;
      return this;
    }

    /**
     * Sets how long a request waits for a server to become reachable, up to a day. Default: 10 s.
     */
    public Builder connectTimeout(Duration timeout) {
      if (timeout.isNegative() || timeout.isZero() || timeout.compareTo(Duration.ofDays(1)) > 0) {
        throw new InvalidRequestException(
            "connectTimeout must be positive and at most a day, but is " + timeout + ".");
      }
      connectTimeout = timeout;
      return this;
    }

    /** Sets the name that operators see. Default: the main class or JAR. */
    public Builder name(String name) {
      this.name = Objects.requireNonNull(name);
      return this;
    }

    /**
     * Creates the client without connecting.
     *
     * @throws InvalidRequestException if an address or a file is invalid
     */
    public LockClient build() {
      return new LockClient(this);
    }

    private static String programName() {
      String program = System.getProperty("sun.java.command", "java").split(" ")[0];
      return program.replaceFirst(".*[/\\\\]", "");
    }
  }
}
