package distrilock;

import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.Socket;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;

/** Test helpers, including the operations on DISTRILOCK_SERVER that the client does not offer. */
public final class Operator {
  private Operator() {}

  /** Breaks the first holder's lock. */
  public static void breakLock(String name) {
    long token = holders(name).get(0).token();
    request("break", Json.object("name", name, "token", token, "reason", "test"));
  }

  public static List<Party> holders(String name) {
    return request("who", Json.object("name", name)).objects("held", Message::toParty);
  }

  public static boolean isFree(String name) {
    return holders(name).isEmpty();
  }

  public static void untilWaiting(String name, int count) {
    eventually(() -> request("who", Json.object("name", name)).number("waitingCount") == count);
  }

  /** Returns the outcome of each entry in a name's history. */
  public static List<String> outcomes(String name) {
    return request("history", Json.object("name", name))
        .objects("entries", entry -> entry.string("outcome"));
  }

  /** Returns the outcome and the error of each run of a job. */
  public static List<String> runs(String name) {
    return request("jobs", Json.object("prefix", name))
        .objects("jobs", job -> job)
        .get(0)
        .objects("runs", run -> (run.string("outcome") + " " + run.string("error")).strip());
  }

  public static void eventually(BooleanSupplier condition) {
    Moment start = Moment.now();
    while (!condition.getAsBoolean()) {
      assertTrue(start.elapsedMs() < 8_000, "The condition did not become true.");
      LockSupport.parkNanos(10_000_000);
    }
  }

  /** Runs an action in a new thread. */
  public static <T> CompletableFuture<T> inThread(Callable<T> action) {
    var result = new CompletableFuture<T>();
    Runnable task =
        () -> {
          try {
            result.complete(action.call());
          } catch (Throwable e) {
            result.completeExceptionally(e);
          }
        };
    new Thread(task).start();
    return result;
  }

  private static Message request(String op, Map<String, Object> fields) {
    Server server = Server.parse(System.getenv("DISTRILOCK_SERVER"));
    try (var socket = new Socket(server.host(), server.port())) {
      var connection = new Connection(socket, socket);
      connection.exchange(Connection.frame(1, "hello", Json.object("version", 1)));
      Message response = connection.exchange(Connection.frame(2, op, fields));
      assertFalse(response.has("error"), response::toString);
      return response;
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }
}
