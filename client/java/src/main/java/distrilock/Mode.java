package distrilock;

/** The six lock modes. See {@code docs/concepts.md} for which of them are compatible. */
public enum Mode {
  NULL("NL"),
  CONCURRENT_READ("CR"),
  CONCURRENT_WRITE("CW"),
  SHARED("PR"),
  UPDATE("PW"),
  EXCLUSIVE("EX");

  final String code;

  Mode(String code) {
    this.code = code;
  }
}
