package distrilock;

/** The access key is missing or invalid, or lacks a permission. */
public class AccessDeniedException extends LockException {
  public AccessDeniedException(String message) {
    this(message, null);
  }

  public AccessDeniedException(String message, Throwable cause) {
    this("DENIED", message, cause);
  }

  AccessDeniedException(String code, String message, Throwable cause) {
    super(code, message, cause);
  }
}
