package distrilock;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.HexFormat;
import java.util.regex.Pattern;

/** Turns arbitrary keys into lock names. */
public final class LockNames {
  /** Leaves half of a name for prefixes. */
  private static final int KEY_BYTES_MAX = 512;

  private static final int READABLE_CHARS_MAX = 64;

  /** Control characters and lone surrogates [P-20]. */
  private static final Pattern INVALID =
      Pattern.compile("[\\p{Cc}\\p{Cs}\\x{202A}-\\x{202E}\\x{2066}-\\x{2069}]");

  private LockNames() {}

  /**
   * Returns a key unchanged if it is a valid name of up to 512 bytes. Otherwise returns its start,
   * {@code #}, and the SHA-256 of its UTF-16BE code units in hexadecimal.
   */
  public static String forKey(String key) {
    int bytes = key.getBytes(StandardCharsets.UTF_8).length;
    if (bytes > 0 && bytes <= KEY_BYTES_MAX && !INVALID.matcher(key).find()) {
      return key;
    }
    String start = key.substring(0, Math.min(key.length(), READABLE_CHARS_MAX));
    return INVALID.matcher(start).replaceAll("?") + "#" + sha256(key);
  }

  private static String sha256(String key) {
    // A charset would replace lone surrogates, and so give different keys one hash.
    var units = ByteBuffer.allocate(2 * key.length());
    units.asCharBuffer().put(key);
    try {
      return HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(units.array()));
    } catch (NoSuchAlgorithmException e) {
      throw new AssertionError("Every JVM has SHA-256.", e);
    }
  }
}
