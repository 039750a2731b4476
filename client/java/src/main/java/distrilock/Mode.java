package distrilock;

/** Determines which locks can be held on a name at the same time. */
public enum Mode {
  /** Admits all modes, and is admitted by all. */
  NULL("NL"),
  /** Admits all but {@link #EXCLUSIVE}. */
  CONCURRENT_READ("CR"),
  /** Admits itself and {@link #CONCURRENT_READ}. */
  CONCURRENT_WRITE("CW"),
  /** Admits itself and {@link #CONCURRENT_READ}. */
  SHARED("PR"),
  /** Admits {@link #CONCURRENT_READ}. */
  UPDATE("PW"),
  /** Admits only {@link #NULL}. */
  EXCLUSIVE("EX");

  final String code;

  Mode(String code) {
    this.code = code;
  }

  /** Returns the mode with a code from the protocol, or null. */
  static Mode of(String code) {
    for (Mode mode : values()) {
      if (mode.code.equals(code)) {
        return mode;
      }
    }
    return null;
  }

  /**
   * Whether this mode both covers and admits another. A nested block in that mode can use the
   * enclosing lock, because that lets nothing run that two separate locks would have excluded.
   */
  boolean canServe(Mode nested) {
    return switch (nested) {
      case NULL -> this != NULL;
      case CONCURRENT_READ -> this != NULL && this != EXCLUSIVE;
      case CONCURRENT_WRITE, SHARED -> this == nested;
      case UPDATE, EXCLUSIVE -> false;
    };
  }
}
