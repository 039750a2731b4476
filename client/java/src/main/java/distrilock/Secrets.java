package distrilock;

import java.util.regex.Pattern;

/**
 * Keeps secrets out of errors. Users put a key where its file's path belongs, or a password into an
 * address. {@code client/protocol/secrets.ts} explains the rules.
 */
final class Secrets {
  static final String NOT_SHOWN = "(not shown, because it may be a secret)";

  private static final Pattern PATH_CHARACTERS =
      Pattern.compile("(?:[A-Za-z]:[\\\\/])?[\\p{L}\\p{N}_ .\\\\/~@-]{1,1024}");
  private static final Pattern PATH_SHAPE =
      Pattern.compile(
          "^(?:[A-Za-z]:|~|\\.\\.?)?[\\\\/]|\\.(?:pem|crt|cer|key|keys|json|txt|conf)$");
  private static final Pattern RANDOM_PART = Pattern.compile("dlk_|[A-Za-z0-9]{24}");
  private static final Pattern BASE64 = Pattern.compile("(?=.*[^/][A-Z])[A-Za-z0-9/]+");
  private static final Pattern PLAIN_ADDRESS =
      Pattern.compile("(?i)(?:[a-z]+://)?[\\w.\\[-]*(?::[\\d\\]]{0,6})*+/?");

  private Secrets() {}

  /** Whether the value of a setting is plainly a path, so that a message may repeat it. */
  static boolean isPlainPath(String value) {
    return PATH_CHARACTERS.matcher(value).matches()
        && PATH_SHAPE.matcher(value).find()
        && !RANDOM_PART.matcher(value).find()
        && !BASE64.matcher(value).matches();
  }

  /** Returns an invalid server address, as a message may show it. */
  static String shownAddress(String value) {
    boolean isPlain = PLAIN_ADDRESS.matcher(value).matches() && !RANDOM_PART.matcher(value).find();
    return isPlain ? '"' + value + '"' : NOT_SHOWN;
  }
}
