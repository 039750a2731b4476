package distrilock;

/** Someone else held the lock for the whole wait. */
public final class LockBusyException extends LockException {
  LockBusyException(String code, String message) {
    super(code, message, null);
  }
}
