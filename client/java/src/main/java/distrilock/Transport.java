package distrilock;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import javax.net.ssl.SSLHandshakeException;

/** Sends requests of the HTTP API ({@code docs/internals/http.md}), and chooses their server. */
final class Transport {
  static final Gson JSON = new Gson();

  /** How long a server may take to respond, apart from waiting for a lock. */
  static final long RESPONSE_MS = 3_000;

  private static final long RESPONSE_MS_MIN = 500;

  /** A request. The keys and the body may be null. */
  record Call(String method, String path, String key, String idempotencyKey, Object body) {
    Call(String method, String path, String key, Object body) {
      this(method, path, key, null, body);
    }
  }

  /** The outcome of sending a request once. {@code error} is null after a success. */
  record Reply(long sentMs, JsonObject body, LockException error) {
    Reply orThrow() {
      if (error != null) {
        error.fillInStackTrace(); // Show the caller instead of a pool thread.
        throw error;
      }
      return this;
    }

    boolean isUnavailable() {
      return error instanceof UnavailableException;
    }

    /** Whether the request has failed, but may have taken effect. */
    boolean isUncertain() {
      if (!isUnavailable()) {
        return false;
      }
      Throwable cause = error.getCause();
      return !(cause instanceof ConnectException
          || cause instanceof HttpConnectTimeoutException
          || cause instanceof SSLHandshakeException);
    }
  }

  /** The refusal of a request that lacks a lease's current version. {@link Lease} handles it. */
  static final class StaleVersionException extends LockException {
    final long version;

    StaleVersionException(JsonObject problem) {
      super("STALE_VERSION", problem.get("detail").getAsString(), null);
      version = problem.get("version").getAsLong();
    }
  }

  final long connectTimeoutMs;
  private final Settings settings;
  private final HttpClient http;
  private volatile URI preferred;

  Transport(Settings settings, long connectTimeoutMs) {
    this.settings = settings;
    this.connectTimeoutMs = connectTimeoutMs;
    preferred = settings.servers().get(0);
    var builder =
        HttpClient.newBuilder()
            .version(HttpClient.Version.HTTP_1_1)
            .connectTimeout(Duration.ofMillis(RESPONSE_MS))
            .executor(Tasks.POOL);
    if (settings.tls() != null) {
      builder.sslContext(settings.tls());
    }
    http = builder.build();
  }

  /** Returns all servers in the order in which to try them. */
  List<URI> servers() {
    var servers = new ArrayList<>(settings.servers().stream().distinct().toList());
    Collections.rotate(servers, -servers.indexOf(preferred));
    return servers;
  }

  /** Makes later requests start with the server after one that has failed. */
  synchronized void avoid(URI server) {
    List<URI> servers = servers();
    if (server.equals(preferred) && servers.size() > 1) {
      preferred = servers.get(1);
    }
  }

  Reply call(Call call) {
    return call(call, connectTimeoutMs);
  }

  /**
   * Sends an idempotent request to the servers in turn, for about {@code budgetMs}. It defers
   * interrupts, so that an interrupted thread can still release its lock.
   */
  Reply call(Call call, long budgetMs) {
    long untilMs = Tasks.nowMs() + budgetMs;
    // A silent server must leave time for the others.
    long timeoutMs = Math.max(RESPONSE_MS_MIN, Math.min(RESPONSE_MS, budgetMs / 3));
    boolean mayHaveReleased = false;
    for (int round = 0; ; round++) {
      URI server = preferred;
      Reply reply = start(server, call).finish(timeoutMs);
      if (reply.isUnavailable()) {
        avoid(server);
      }
      if (mayHaveReleased && reply.error() instanceof LockLostException) {
        return reply;
      }
      if (!reply.isUnavailable() || Tasks.nowMs() >= untilMs) {
        return reply.orThrow();
      }
      mayHaveReleased |= call.method().equals("DELETE") && reply.isUncertain();
      Tasks.sleepUninterruptibly(Tasks.backoffMs(round));
    }
  }

  Exchange start(URI server, Call call) {
    return new Exchange(server, encode(server, call));
  }

  private HttpRequest encode(URI server, Call call) {
    String body = call.body() == null ? "" : JSON.toJson(call.body());
    var request =
        HttpRequest.newBuilder(URI.create(server + call.path()))
            .header("Content-Type", "application/json")
            .method(call.method(), HttpRequest.BodyPublishers.ofString(body));
    String accessKey = settings.accessKey().get();
    if (accessKey != null) {
      request.header("Authorization", "Bearer " + checked("access key", accessKey.strip()));
    }
    if (call.key() != null) {
      request.header("Distrilock-Key", checked("lease key", call.key()));
    }
    if (call.idempotencyKey() != null) {
      request.header("Idempotency-Key", call.idempotencyKey());
    }
    return request.build();
  }

  /** The JDK's own error for an invalid header would quote the secret. */
  private static String checked(String what, String secret) {
    if (!secret.matches("[!-~]+")) {
      throw new InvalidRequestException(
          "Invalid " + what + ": expected printable ASCII without spaces.");
    }
    return secret;
  }

  /** One request in flight. */
  final class Exchange {
    final URI server;
    final CompletableFuture<Reply> reply = new CompletableFuture<>();
    private final long sentMs = Tasks.nowMs();
    private final Future<?> sender;

    private Exchange(URI server, HttpRequest request) {
      this.server = server;
      // HttpClient.sendAsync would complete in the common pool.
      sender = Tasks.POOL.submit(() -> reply.complete(send(request)));
    }

    /** Waits for the reply, and closes the connection if it does not come in time. */
    Reply finish(long timeoutMs) {
      if (!Tasks.awaitUninterruptibly(reply, timeoutMs)) {
        reply.complete(unreachable("no response", null));
        sender.cancel(true);
      }
      return reply.join();
    }

    private Reply send(HttpRequest request) throws InterruptedException {
      try {
        return decode(http.send(request, HttpResponse.BodyHandlers.ofString()));
      } catch (IOException | RuntimeException e) {
        return unreachable(e.toString(), e);
      }
    }

    private Reply decode(HttpResponse<String> response) {
      String type = response.headers().firstValue("Content-Type").orElse("");
      JsonObject body =
          type.contains("json")
              ? JsonParser.parseString(response.body()).getAsJsonObject()
              : new JsonObject();
      if (body.has("code") && body.has("detail")) {
        String code = body.get("code").getAsString();
        if (code.equals("STALE_VERSION")) {
          return new Reply(sentMs, body, new StaleVersionException(body));
        }
        return new Reply(sentMs, body, LockException.of(code, body.get("detail").getAsString()));
      }
      if (response.statusCode() < 300 && body.size() > 0) {
        return new Reply(sentMs, body, null);
      }
      // The response comes from a proxy, or from the wrong port.
      return unreachable(
          "HTTP %d %.200s".formatted(response.statusCode(), response.body().strip()), null);
    }

    private Reply unreachable(String why, Throwable cause) {
      return new Reply(
          sentMs,
          new JsonObject(),
          new UnavailableException("UNREACHABLE", "Cannot reach " + server + ": " + why, cause));
    }
  }
}
