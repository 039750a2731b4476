package distrilock;

import java.util.Arrays;
import java.util.function.UnaryOperator;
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
  private static final Pattern MYSQL_PASSWORD =
      Pattern.compile(":(?:[^\\s\"]*(@(?:tcp[46]?|unix)\\()|[^\\s\"]*)");
  private static final Pattern PREFIXED_SECRET =
      Pattern.compile("(?i)(\\bbearer +|dlk_)[\\w.~+/=-]*[\\w~+/=-]");
  private static final String ASSIGNED_NAME = "(?:password|passwd|pwd|secret|token|api[_-]?key)=";

  /** The groups are possessive, because a greedy group overflows the stack on a long value. */
  private static final String QUOTED =
      "\"(?:[^\"\\\\\\n]|\\\\.)*+\"?|'(?:[^'\\\\\\n]|\\\\.)*+'?|\\\\\"[^\"\\n]*\"?|\\{[^}\\n]*\\}?";

  private static final Pattern ASSIGNMENT =
      Pattern.compile(
          "(?i)[?&#][\\w.-]*%1$s(?:%2$s|[^\\s;\"'&#]+)|%1$s(?:%2$s|[^\\s;\"']+)"
              .formatted(ASSIGNED_NAME, QUOTED));
  private static final Pattern FENCING_TOKEN =
      Pattern.compile("(?i)[?&#]?[\\w.-]*token=\\d+[.,:)\\]}]*");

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

  /** Masks the credentials in URLs, connection strings and assignments, and tokens and keys. */
  static String maskCredentials(String text) {
    String masked = replace(URLS, text, Secrets::maskUrls);
    masked =
        MYSQL_PASSWORD
            .matcher(masked)
            .replaceAll(word -> word.group(1) == null ? "$0" : ":" + MASK + "$1");
    masked = PREFIXED_SECRET.matcher(masked).replaceAll("$1" + MASK);
    return replace(ASSIGNMENT, masked, Secrets::maskAssignment);
  }

  private static String replace(Pattern pattern, String text, UnaryOperator<String> mask) {
    return pattern
        .matcher(text)
        .replaceAll(found -> Matcher.quoteReplacement(mask.apply(found.group())));
  }

  private static String maskAssignment(String assignment) {
    if (FENCING_TOKEN.matcher(assignment).matches()) {
      return assignment;
    }
    return assignment.substring(0, assignment.indexOf('=') + 1) + MASK;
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
