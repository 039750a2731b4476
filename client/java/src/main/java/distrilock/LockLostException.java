package distrilock;

/** A lock or lease ended before it was released. Someone else may hold it now. */
public class LockLostException extends LockException {
  public LockLostException(String message) {
    this(message, null);
  }

  public LockLostException(String message, Throwable cause) {
    this("NOT_HELD", message, cause);
  }

  LockLostException(String code, String message, Throwable cause) {
    super(code, message, cause);
  }
}
