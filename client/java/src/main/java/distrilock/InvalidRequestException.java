package distrilock;

/** A name, an option or the configuration is invalid. */
public final class InvalidRequestException extends LockException {
  InvalidRequestException(String message, Throwable cause) {
    super("BAD_REQUEST", message, cause);
  }

  InvalidRequestException(String message) {
    this(message, null);
  }
}
