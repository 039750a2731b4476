package distrilock;

import java.util.Map;
import java.util.function.Consumer;

/** A request that awaits its response in a {@link Session}. The monitor guards its state. */
final class Call {
  @FunctionalInterface
  interface Handler {
    /** Runs under the monitor, before the next message. {@code error} is null for a success. */
    void accept(Call call, LockException error);
  }

  final String op;
  final Map<String, Object> fields;
  Handler handler;

  /** Whether the call fails, instead of waiting for a connection, once every server has failed. */
  boolean failsFast;

  /** Whether the call is idempotent, and is repeated after {@code STORE_UNAVAILABLE} [P-109]. */
  boolean isPersistent;

  /** Runs before each write with the server's hello, and may adjust the fields. Can be null. */
  Consumer<Message> beforeWrite;

  long id;
  int writes;
  int retries;
  boolean isAbandoned;

  /** Precedes every write, so it is safe to count the server's promises from here. */
  Moment sent;

  /** Null if the call has failed without a response. */
  Message response;

  Call(String op, Map<String, Object> fields, Handler handler) {
    this.op = op;
    this.fields = fields;
    this.handler = handler;
  }

  static Call persistent(String op, Map<String, Object> fields, Handler handler) {
    var call = new Call(op, fields, handler);
    call.isPersistent = true;
    return call;
  }
}
