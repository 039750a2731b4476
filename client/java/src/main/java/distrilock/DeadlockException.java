package distrilock;

/** A request could wait for a lock of its own thread, or would complete a cycle of owners. */
public class DeadlockException extends LockException {
  public DeadlockException(String message) {
    this(message, null);
  }

  public DeadlockException(String message, Throwable cause) {
    super("DEADLOCK", message, cause);
  }
}
