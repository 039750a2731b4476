package distrilock;

import java.util.List;

/** The base class of the client's errors. Match on the subclass or the code, never the message. */
public class LockException extends RuntimeException {
  private final String code;

  /** The cause may be null. */
  public LockException(String code, String message, Throwable cause) {
    super(message, cause);
    this.code = code;
  }

  /** Returns a code from {@code docs/reference/errors.md}, such as {@code LIMIT}. */
  public String code() {
    return code;
  }

  boolean is(String other) {
    return code.equals(other);
  }

  boolean isCausedBy(Class<? extends Throwable> type) {
    Throwable cause = getCause();
    while (cause != null && !type.isInstance(cause)) {
      cause = cause.getCause();
    }
    return cause != null;
  }

  /** Returns an equal error with the caller's stack trace, instead of a background thread's. */
  LockException copy() {
    return of(code, getMessage(), getCause());
  }

  static LockException of(String code, String message) {
    return of(code, message, null);
  }

  static LockException of(String code, String message, Throwable cause) {
    return switch (code) {
      case "BUSY", "TIMEOUT" -> new LockBusyException(code, message, List.of());
      case "NOT_HELD", "STALE_TOKEN" -> new LockLostException(code, message, cause);
      case "BAD_REQUEST" -> new InvalidRequestException(message, cause);
      case "DEADLOCK" -> new DeadlockException(message, cause);
      case "UNAUTHENTICATED", "DENIED" -> new AccessDeniedException(code, message, cause);
      case "UNREACHABLE", "SESSION_GONE", "STORE_UNAVAILABLE", "STORE_MISMATCH", "DRAINING" ->
          new UnavailableException(code, message, cause);
      default -> new LockException(code, message, cause);
    };
  }

  static LockException clientClosed() {
    return of("SESSION_GONE", "The client was closed.");
  }

  static LockException noResponse() {
    return of("UNREACHABLE", "No response from the server.");
  }
}
