import com.google.gson.Gson;
import distrilock.*;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.HttpURLConnection;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/** Drives the Java client. See ../README.md for the protocol. */
public final class JavaDriver {
  record Request(
      int id,
      String op,
      int target,
      String name,
      String[] names,
      Long waitMs,
      Long ttlMs,
      String reason,
      String mode,
      Integer slots,
      String url,
      String key,
      String schedule,
      boolean fail) {}

  private static final Gson JSON = new Gson();
  private final LockClient client;
  private final Map<Integer, Thread> threads = new ConcurrentHashMap<>();
  private final Map<Integer, AutoCloseable> held = new ConcurrentHashMap<>();

  private JavaDriver(LockClient client) {
    this.client = client;
  }

  public static void main(String[] args) throws IOException {
    try (var client = LockClient.create()) {
      var driver = new JavaDriver(client);
      print(0, Map.of());
      var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
      input.lines().forEach(line -> driver.start(JSON.fromJson(line, Request.class)));
    } catch (LockException e) {
      print(0, describe(e));
    }
  }

  private void start(Request request) {
    var thread = new Thread(() -> respond(request));
    threads.put(request.id(), thread);
    thread.start();
  }

  private void respond(Request request) {
    try {
      print(request.id(), execute(request));
    } catch (Exception e) {
      print(request.id(), describe(e));
    }
  }

  private Map<String, ?> execute(Request request) throws Exception {
    switch (request.op()) {
      case "acquire" -> {
        HeldLock lock = client.acquire(terms(request, request.names()));
        held.put(request.id(), lock);
        lock.onLost(error -> print(request.id(), Map.of("event", "lost")));
        return Map.of("token", lock.token());
      }
      case "lease" -> {
        LockRequest terms = terms(request, request.name());
        return keep(
            request,
            request.key() == null ? client.lease(terms) : client.lease(terms, request.key()));
      }
      case "restore" -> {
        return keep(request, client.restoreLease(request.name(), request.key()));
      }
      case "once" -> {
        LockClient.Job<IOException> job =
            lock -> {
              if (request.fail()) {
                throw new IOException("The job failed.");
              }
            };
        return Map.of("ran", client.once(request.name(), Schedule.cron(request.schedule()), job));
      }
      case "release" -> held.get(request.target()).close();
      case "cancel" -> threads.get(request.target()).interrupt();
      case "renew" ->
          ((Lease) held.get(request.target())).renew(Duration.ofMillis(request.ttlMs()));
      case "increment" ->
          client.withLock(
              request.name(), lock -> increment(request.url() + "?token=" + lock.token()));
      default -> throw new IllegalArgumentException("Unknown operation " + request.op());
    }
    return Map.of();
  }

  private Map<String, ?> keep(Request request, Lease lease) {
    held.put(request.id(), lease);
    return Map.of("token", lease.token(), "key", lease.key());
  }

  private static LockRequest terms(Request request, String... names) {
    var terms = LockRequest.of(names);
    if (request.waitMs() != null) terms = terms.maxWait(Duration.ofMillis(request.waitMs()));
    if (request.ttlMs() != null) terms = terms.ttl(Duration.ofMillis(request.ttlMs()));
    if (request.reason() != null) terms = terms.reason(request.reason());
    if (request.slots() != null) terms = terms.slots(request.slots());
    if (request.mode() != null) {
      terms = terms.mode(Mode.valueOf(request.mode().toUpperCase(Locale.ROOT)));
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
    return Map.of("error", kindOf(error), "message", error.toString());
  }

  private static String kindOf(Exception error) {
    if (error instanceof LockBusyException) return "busy";
    if (error instanceof UnavailableException) return "unavailable";
    if (error instanceof LockLostException) return "lost";
    if (error instanceof InvalidRequestException) return "invalid";
    if (error instanceof AccessDeniedException) return "denied";
    if (error instanceof InterruptedException) return "cancelled";
    return "other";
  }

  private static void print(int id, Map<String, ?> fields) {
    var message = new HashMap<String, Object>(fields);
    message.put("id", id);
    System.out.println(JSON.toJson(message));
  }
}
