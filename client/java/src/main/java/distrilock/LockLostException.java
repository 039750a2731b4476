package distrilock;

/** The lock ended before you released it, so part of your work may have run unprotected. */
public final class LockLostException extends LockException {
  LockLostException(String message, Throwable cause) {
    super("NOT_HELD", message, cause);
  }
}
