package distrilock;

/** The base class of the client's errors. Match on the subclass or the code, never the message. */
public class LockException extends RuntimeException {
  private final String code;

  LockException(String code, String message, Throwable cause) {
    super(message, cause);
    this.code = code;
  }

  /** Returns a code from {@code docs/reference/errors.md}, such as {@code DEADLOCK}. */
  public String code() {
    return code;
  }

  static LockException of(String code, String message) {
    return switch (code) {
      case "BUSY", "TIMEOUT" -> new LockBusyException(code, message);
      case "NOT_HELD", "STALE_TOKEN" -> new LockLostException(message, null);
      case "BAD_REQUEST" -> new InvalidRequestException(message);
      case "UNAUTHENTICATED", "DENIED" -> new AccessDeniedException(code, message);
      case "UNREACHABLE", "SESSION_GONE", "STORE_UNAVAILABLE", "DRAINING" ->
          new UnavailableException(code, message, null);
      default -> new LockException(code, message, null);
    };
  }

  static LockException clientClosed() {
    return of("SESSION_GONE", "The client is closed.");
  }
}
