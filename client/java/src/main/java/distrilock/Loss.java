package distrilock;

/** The kind of a loss, which decides whether it still matters once the release has begun. */
enum Loss {
  /** It does not, because the holder had finished before its deadline. */
  EXPIRED,
  /** It does, because the lock may have ended while the holder was working. */
  REVOKED
}
