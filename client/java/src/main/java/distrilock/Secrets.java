package distrilock;

import java.util.Arrays;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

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

  private static final String MASK = "***";
  private static final Pattern URLS = Pattern.compile("://[^\\s\"<>`]*");
  private static final Pattern HOST_AND_PORT = Pattern.compile("\\[|[^:]*:\\d+(?:,|$)");
  private static final Pattern SECRET_PARAMETER =
      Pattern.compile(
          "(?i)([?&;#][\\w.-]*(?:pass(?:word|wd|phrase)?|pwd|secret|token|key|auth|sig(?:nature)?"
              + "|credentials?)=)[^?&;#]*");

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

  /** Masks the password or token, and the secret query parameters, of every URL in a text. */
  static String maskCredentials(String text) {
    return URLS.matcher(text).replaceAll(urls -> Matcher.quoteReplacement(maskUrls(urls.group())));
  }

  private static String maskUrls(String urls) {
    String masked =
        Arrays.stream(urls.split("://", -1))
            .map(Secrets::maskUserInfo)
            .collect(Collectors.joining("://"));
    return SECRET_PARAMETER.matcher(masked).replaceAll("$1" + MASK);
  }

  /** Takes a URL without its scheme. */
  private static String maskUserInfo(String url) {
    String authority = url.split("[/?#]", 2)[0];
    int at = authority.lastIndexOf('@');
    int colon = authority.indexOf(':');
    if (at >= 0 && (colon < 0 || colon > at)) {
      return MASK + url.substring(at);
    }
    int passwordEnd = url.lastIndexOf('@');
    if (colon < 0 || passwordEnd < 0 || (at < 0 && HOST_AND_PORT.matcher(authority).lookingAt())) {
      return url;
    }
    return url.substring(0, colon + 1) + MASK + url.substring(passwordEnd);
  }
}
