package distrilock;

/** The access key is missing or invalid, or lacks a permission. */
public final class AccessDeniedException extends LockException {
  AccessDeniedException(String code, String message) {
    super(code, message, null);
  }
}
