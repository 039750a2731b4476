package distrilock;

/** No server could be reached, or its store is unavailable. */
public final class UnavailableException extends LockException {
  UnavailableException(String code, String message, Throwable cause) {
    super(code, message, cause);
  }
}
