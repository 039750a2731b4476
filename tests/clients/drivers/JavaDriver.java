package distrilock;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.HttpURLConnection;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;

/**
 * Drives the Java client. See ../README.md for the protocol. The driver is in the client's package
 * only to borrow its JSON codec.
 */
public final class JavaDriver {
  private final LockClient client;
  private final Map<Long, Thread> threads = new ConcurrentHashMap<>();
  private final Map<Long, Granted> held = new ConcurrentHashMap<>();
  private final Map<Long, CountDownLatch> gates = new ConcurrentHashMap<>();

  private JavaDriver(LockClient client) {
    this.client = client;
  }

  public static void main(String[] args) {
    try (var client = LockClient.create()) {
      var driver = new JavaDriver(client);
      print(0, Map.of());
      var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
      input.lines().map(Json::parse).forEach(driver::start);
    } catch (LockException e) {
      print(0, describe(e));
    }
  }

  private void start(Message request) {
    var thread = new Thread(() -> respond(request));
    thread.setDaemon(true);
    threads.put(request.number("id"), thread);
    thread.start();
  }

  private void respond(Message request) {
    try {
      print(request.number("id"), execute(request));
    } catch (Exception e) {
      print(request.number("id"), describe(e));
    }
  }

  private Map<String, ?> execute(Message request) throws Exception {
    String name = request.string("name");
    long target = request.number("target");
    switch (request.string("op")) {
      case "acquire" -> {
        HeldLock lock = client.acquire(terms(request));
        held.put(request.number("id"), lock);
        lock.onLost(error -> emit(request, "lost", lock));
        return Map.of("token", lock.token());
      }
      case "lease", "restore", "attempt" -> {
        Lease lease = lease(request);
        held.put(request.number("id"), lease);
        return Map.of("token", lease.token(), "key", lease.id().key(), "isNew", lease.isNew());
      }
      case "check" -> {
        return Map.of("held", ((HeldLock) held.get(target)).isHeld());
      }
      case "block" -> {
        return block(request);
      }
      case "once" -> {
        var schedule = JobSchedule.cron(request.string("schedule"));
        schedule = request.isTrue("capture") ? schedule.capture() : schedule;
        var result = client.once(name, schedule, run -> job(request));
        return Map.of("ran", result.ran(), "skipped", result.skipped());
      }
      case "consume" -> {
        Lease lease = client.startAttempt(leaseId(request), (int) request.number("attempt"));
        job(request);
        lease.release();
      }
      case "lead" -> {
        var candidacy = terms(request).reason(request.string("value"));
        client.lead(candidacy, duration(request, "failoverMs"), lock -> term(request, lock));
      }
      case "release" -> release(held.get(target));
      case "cancel" -> threads.get(target).interrupt();
      case "proceed" -> gates.get(target).countDown();
      case "close" -> client.close();
      case "renew" -> ((Lease) held.get(target)).renew(duration(request, "ttlMs"));
      case "repeat" -> {
        for (long done = 0; done < request.number("count"); done++) {
          client.withLock(name, lock -> null);
        }
      }
      case "increment" ->
          client.withLock(
              name, lock -> increment(request.string("url") + "?token=" + lock.token()));
      default -> throw new IllegalArgumentException("Unknown operation in " + request);
    }
    return Map.of();
  }

  private static void release(Granted granted) {
    if (granted instanceof Lease lease) {
      lease.release();
    } else {
      ((HeldLock) granted).release();
    }
  }

  private Lease lease(Message request) throws InterruptedException {
    int attempt = (int) request.number("attempt");
    if (request.string("op").equals("restore")) {
      return client.restoreLease(leaseId(request));
    }
    if (request.string("op").equals("attempt")) {
      return request.has("ttlMs")
          ? client.startAttempt(leaseId(request), attempt, duration(request, "ttlMs"))
          : client.startAttempt(leaseId(request), attempt);
    }
    if (request.has("attempt")) {
      return client.lease(terms(request), request.string("key"), attempt);
    }
    return request.has("key")
        ? client.lease(terms(request), request.string("key"))
        : client.lease(terms(request));
  }

  private Map<String, ?> block(Message request) throws InterruptedException {
    gates.put(request.number("id"), new CountDownLatch(1));
    String name = request.string("name");
    switch (request.string("via")) {
      case "once" ->
          client.once(name, JobSchedule.cron("@yearly"), run -> work(request, run.lock()));
      case "lead" -> {
        Duration failover =
            request.has("failoverMs") ? duration(request, "failoverMs") : Election.DEFAULT_FAILOVER;
        client.lead(LockRequest.of(name), failover, lock -> work(request, lock));
      }
      default -> {
        return client.withLock(terms(request), lock -> work(request, lock));
      }
    }
    return Map.of();
  }

  private Map<String, ?> work(Message request, HeldLock lock) throws InterruptedException {
    emit(request, "entered", lock);
    CountDownLatch gate = gates.get(request.number("id"));
    try {
      gate.await();
    } catch (InterruptedException e) {
      emit(request, "lost", lock);
      gate.await();
    }
    if (!request.has("inner")) {
      return Map.of();
    }
    return Map.of("token", client.withLock(terms(request.object("inner")), HeldLock::token));
  }

  private static void term(Message request, HeldLock lock) throws InterruptedException {
    emit(request, "elected", lock);
    try {
      Thread.sleep(Long.MAX_VALUE);
    } finally {
      emit(request, "lost", lock);
    }
  }

  private static void job(Message request) throws IOException {
    if (request.isTrue("fail")) {
      throw new IOException("The job failed. " + request.string("reason"));
    }
  }

  private static LeaseId leaseId(Message request) {
    return new LeaseId(request.string("name"), request.string("key"), request.number("token"));
  }

  private static Duration duration(Message request, String field) {
    return Duration.ofMillis(request.number(field));
  }

  private static LockRequest terms(Message request) {
    var terms =
        request.has("names")
            ? LockRequest.of(request.list("names").toArray(String[]::new))
            : LockRequest.of(request.string("name"));
    if (request.has("waitMs")) terms = terms.maxWait(duration(request, "waitMs"));
    if (request.has("ttlMs")) terms = terms.ttl(duration(request, "ttlMs"));
    if (request.has("maxHoldMs")) terms = terms.maxHold(duration(request, "maxHoldMs"));
    if (request.has("atLeastMs")) terms = terms.atLeast(duration(request, "atLeastMs"));
    if (request.has("priority")) terms = terms.priority((int) request.number("priority"));
    if (request.has("reason")) terms = terms.reason(request.string("reason"));
    if (request.isTrue("onlyNew")) terms = terms.onlyNew();
    if (request.has("slots")) terms = terms.slots((int) request.number("slots"));
    if (request.has("mode")) {
      terms = terms.mode(Mode.valueOf(request.string("mode").toUpperCase(Locale.ROOT)));
    }
    return terms;
  }

  private static String increment(String url) throws IOException {
    long value = Long.parseLong(fetch("GET", url));
    return fetch("POST", url + "&value=" + (value + 1));
  }

  private static String fetch(String method, String url) throws IOException {
    var connection = (HttpURLConnection) URI.create(url).toURL().openConnection();
    connection.setRequestMethod(method);
    try (var body = connection.getInputStream()) {
      return new String(body.readAllBytes(), StandardCharsets.UTF_8);
    }
  }

  private static Map<String, ?> describe(Exception error) {
    var fields = Json.object("error", kindOf(error), "message", error.toString());
    if (error instanceof LockBusyException busy) {
      busy.retryAfter().ifPresent(time -> fields.put("retryAfterMs", time.toMillis()));
    }
    return fields;
  }

  private static String kindOf(Exception error) {
    if (error instanceof LockBusyException) return "busy";
    if (error instanceof UnavailableException) return "unavailable";
    if (error instanceof LockLostException) return "lost";
    if (error instanceof InvalidRequestException) return "invalid";
    if (error instanceof AccessDeniedException) return "denied";
    if (error instanceof DeadlockException) return "deadlock";
    if (error instanceof InterruptedException) return "cancelled";
    return "other";
  }

  private static void emit(Message request, String event, HeldLock lock) {
    print(request.number("id"), Map.of("event", event, "token", lock.token()));
  }

  private static void print(long id, Map<String, ?> fields) {
    var message = Json.object("id", id);
    message.put("atMs", System.currentTimeMillis());
    message.putAll(fields);
    System.out.println(Json.write(new StringBuilder(), message));
  }
}
