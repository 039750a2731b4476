package distrilock;

import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A server's address. An IPv6 host has no brackets. */
record Server(String host, int port, boolean usesTls) {
  private static final int DEFAULT_PORT = 13_123;

  /** {@link java.net.URI} rejects the underscores of Docker Compose's host names. */
  private static final Pattern ADDRESS =
      Pattern.compile(
          "(?i)(?:distrilock(?<tls>s)?://)?"
              + "(?:\\[(?<ipv6>[^\\]]+)]|(?<host>[^\\s:/?#@\\[\\]]+))"
              + "(?::(?<port>\\d{1,5}))?/?");

  /** A generated access key is also a valid host name, which would go to DNS and into errors. */
  private static final Pattern ACCESS_KEY = Pattern.compile("dlk_[\\w-]{43}");

  static Server parse(String address) {
    Matcher parts = ADDRESS.matcher(address.strip());
    if (parts.matches()) {
      String host = parts.group("host") != null ? parts.group("host") : parts.group("ipv6");
      int port = parts.group("port") != null ? Integer.parseInt(parts.group("port")) : DEFAULT_PORT;
      if (port >= 1 && port <= 65_535 && !ACCESS_KEY.matcher(host).matches()) {
        return new Server(host, port, parts.group("tls") != null);
      }
    }
    throw new InvalidRequestException(
        "Invalid server address %s: expected host[:port] or distrilocks://host[:port]."
            .formatted(Secrets.shownAddress(address)));
  }

  @Override
  public String toString() {
    return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
  }
}
