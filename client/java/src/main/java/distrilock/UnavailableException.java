package distrilock;

/** No server is reachable, its store has failed, or the client is closed. */
public class UnavailableException extends LockException {
  public UnavailableException(String message) {
    this(message, null);
  }

  public UnavailableException(String message, Throwable cause) {
    this("UNREACHABLE", message, cause);
  }

  UnavailableException(String code, String message, Throwable cause) {
    super(code, message, cause);
  }
}
