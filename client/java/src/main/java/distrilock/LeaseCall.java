package distrilock;

import java.io.IOException;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;

/** A blocking request about an existing lease, which any connection can carry. */
final class LeaseCall {
  /** When the latest copy was sent, and its response, which may be an error. */
  Moment sent;

  Message response;

  /** Whether an earlier copy may have taken effect. */
  boolean isUncertain;

  private final SessionPool pool;
  private final String op;
  private final Map<String, Object> fields;

  LeaseCall(SessionPool pool, String op, Map<String, Object> fields) {
    this.pool = pool;
    this.op = op;
    this.fields = fields;
  }

  /** Repeats the request through an outage, for up to the connect timeout. Throws its error. */
  LeaseCall execute() {
    long timeoutMs = Math.max(pool.settings.connectTimeoutMs, Session.RESPONSE_TIMEOUT_MS);
    Moment start = Moment.now();
    for (int round = 0; ; round++) {
      // Work that finishes while the application shuts down must still be able to release its
      // lease.
      Session session =
          pool.monitor.get(() -> pool.isClosed() ? null : pool.session(pool.settings.graceMs));
      try {
        if (session != null && pool.monitor.get(session::isAttached)) {
          sendInSession(session, timeoutMs - start.elapsedMs());
        } else {
          sendDirectly();
        }
        return this;
      } catch (UnavailableException e) {
        Threads.await(new CompletableFuture<>(), Threads.backoffMs(round));
        if (start.elapsedMs() >= timeoutMs) {
          throw e;
        }
      }
    }
  }

  private void sendInSession(Session session, long timeoutMs) {
    var call = new Call(op, fields, (same, error) -> {});
    try {
      session.roundTrip(call, timeoutMs);
    } catch (UnavailableException e) {
      isUncertain = true;
      throw e;
    } finally {
      sent = call.sent;
      response = call.response;
      isUncertain |= call.writes > 1;
    }
  }

  /** Dials the servers in turn, because a draining one accepts only query sessions [P-51]. */
  private void sendDirectly() {
    var hello = Json.object("client", pool.settings.identity, "queryOnly", true);
    var failures = new LinkedHashMap<Server, LockException>();
    for (Server server : pool.dialer.servers(false)) {
      try (var connection = pool.dialer.dial(server, 1, hello, Session.RESPONSE_TIMEOUT_MS)) {
        exchange(connection);
        return;
      } catch (UnavailableException e) {
        failures.put(server, e);
      }
    }
    throw Dialer.connectError(failures);
  }

  private void exchange(Connection connection) {
    sent = Moment.now();
    LockException error;
    try {
      response = connection.exchange(Connection.frame(2, op, fields));
      error = response.error();
    } catch (IOException e) {
      error = Dialer.unreachable(e);
    }
    isUncertain |= error instanceof UnavailableException;
    if (error != null) {
      throw error;
    }
  }
}
