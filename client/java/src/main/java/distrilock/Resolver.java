package distrilock;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;

/**
 * Looks up host names so that slow DNS costs no lock. A silent name server delays each lookup by 5
 * s or more, which is longer than a connection attempt. Attempts therefore share a running lookup,
 * and use the previous addresses while it is slow or failing.
 */
final class Resolver {
  /** How long to wait for a lookup if the host's previous addresses are known. */
  private static final long SLOW_LOOKUP_MS = 250;

  /** A little longer than the JVM caches a lookup by default. */
  private static final long SPELLING_CYCLE_MS = 32_000;

  private static final int VARIED_LETTERS_MAX = 7;
  private static final Pattern IP_ADDRESS = Pattern.compile("\\d+(\\.\\d+){3}|.*:.*");

  private final Map<String, List<InetAddress>> known = new ConcurrentHashMap<>();

  /** The hosts that have been found under another {@link #spelling}. */
  private final Set<String> ignoringCase = ConcurrentHashMap.newKeySet();

  /** The latest lookup of each host. Its result is the error, or null. */
  private final Map<String, CompletableFuture<Exception>> lookups = new ConcurrentHashMap<>();

  /** Returns at least one address, or throws an error that names DNS. */
  List<InetAddress> resolve(String host, long timeoutMs) throws UnknownHostException {
    if (IP_ADDRESS.matcher(host).matches()) {
      return List.of(InetAddress.getByName(host));
    }
    var created = new CompletableFuture<Exception>();
    var lookup = lookups.merge(host, created, (last, next) -> last.isDone() ? next : last);
    long waitMs = known.containsKey(host) ? Math.min(timeoutMs, SLOW_LOOKUP_MS) : timeoutMs;
    if (lookup == created) {
      Threads.start("dns", () -> created.complete(lookUp(host)));
    }
    boolean isDone = Threads.await(lookup, waitMs);
    if (known.containsKey(host)) {
      return known.get(host);
    }
    throw new UnknownHostException(
        isDone ? "the DNS lookup failed: " + lookup.join().getMessage() : "no response from DNS");
  }

  /** Returns the error, or null. */
  private Exception lookUp(String host) {
    String spelling = spelling(host, System.nanoTime() / 1_000_000);
    Exception failure = lookUp(host, spelling);
    if (failure == null && !spelling.equals(host)) {
      ignoringCase.add(host);
    }
    // musl's /etc/hosts is case-sensitive. Elsewhere, this fallback would only bring back old
    // addresses from the JVM's cache.
    return failure == null || ignoringCase.contains(host) ? failure : lookUp(host, host);
  }

  private Exception lookUp(String host, String spelling) {
    try {
      known.put(host, List.of(InetAddress.getAllByName(spelling)));
      return null;
    } catch (UnknownHostException | RuntimeException e) {
      return e;
    }
  }

  /**
   * Works around the JVM's DNS cache, which would hide a server's new address for a whole grace
   * period, and which a library can only disable for the entire process. The cache is
   * case-sensitive and DNS is not (RFC 4343), so this cycles through the spellings of a name. With
   * seven letters there is a new one every 250 ms, and with two letters every 8 s.
   */
  static String spelling(String host, long nowMs) {
    char[] name = host.toCharArray();
    long letters = host.chars().filter(Resolver::isAsciiLetter).count();
    long stepMs = SPELLING_CYCLE_MS >> Math.min(letters, VARIED_LETTERS_MAX);
    long bits = Math.floorMod(nowMs, SPELLING_CYCLE_MS) / stepMs;
    for (int i = 0; i < name.length; i++) {
      if (isAsciiLetter(name[i])) {
        name[i] = bits % 2 == 0 ? Character.toLowerCase(name[i]) : Character.toUpperCase(name[i]);
        bits /= 2;
      }
    }
    return new String(name);
  }

  private static boolean isAsciiLetter(int c) {
    return c < 128 && Character.isLetter(c);
  }
}
