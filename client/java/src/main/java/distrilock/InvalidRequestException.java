package distrilock;

/** A name, option or setting is invalid. Retrying cannot help. */
public class InvalidRequestException extends LockException {
  public InvalidRequestException(String message) {
    this(message, null);
  }

  public InvalidRequestException(String message, Throwable cause) {
    super("BAD_REQUEST", message, cause);
  }
}
