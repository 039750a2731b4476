package distrilock;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Proxy;
import java.net.Socket;
import java.security.cert.CertificateException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.StringJoiner;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.SSLSocketFactory;

/** Opens connections, and remembers which server worked last. Its methods block. */
final class Dialer {
  private static final Pattern LOOPBACK = Pattern.compile("localhost|127\\..*|\\[?::1]?");
  private static final int PROTOCOL_VERSION = 1;

  private final Settings settings;
  private final Resolver resolver = new Resolver();
  private final KnownStores stores = new KnownStores();
  private volatile Server lastServer;

  Dialer(Settings settings) {
    this.settings = settings;
  }

  boolean hasConnected() {
    return lastServer != null;
  }

  /** Returns the servers in failover order, from the last one that worked or from its successor. */
  List<Server> servers(boolean skipsLast) {
    var servers = new ArrayList<>(settings.servers);
    Server last = lastServer;
    if (last != null) {
      Collections.rotate(servers, -servers.indexOf(last) - (skipsLast ? 1 : 0));
    }
    return servers;
  }

  /**
   * Connects and sends a hello. Later reads have a timeout too.
   *
   * @throws LockException the server's error, or {@code UNREACHABLE} with a cause
   */
  Connection dial(Server server, long helloId, Map<String, Object> fields, long timeoutMs) {
    Socket socket = null;
    try {
      socket = connect(server, timeoutMs);
      socket.setTcpNoDelay(true);
      socket.setSoTimeout((int) timeoutMs);
      Socket stream = server.usesTls() ? secure(socket, server) : socket;
      var connection = new Connection(socket, stream);
      var hello = Json.object("version", PROTOCOL_VERSION, "accessKey", settings.accessKey.get());
      hello.putAll(fields);
      connection.helloSent = Moment.now();
      connection.hello = connection.exchange(Connection.frame(helloId, "hello", hello));
      if (connection.hello.has("error")) {
        throw connection.hello.error();
      }
      if (!connection.hello.has("session")) {
        throw LockException.of("UNSUPPORTED", "the peer is not a distrilock server");
      }
      Optional<LockException> mismatch = stores.meet(server, connection.hello);
      // A resume cannot change stores, so the session continues whatever other addresses have.
      if (mismatch.isPresent() && !fields.containsKey("resume")) {
        throw mismatch.get();
      }
      lastServer = server;
      return connection;
    } catch (IOException | RuntimeException e) {
      if (socket != null) {
        Connection.close(socket);
      }
      throw e instanceof LockException refusal ? refusal : unreachable(e);
    }
  }

  /** Connects to the first address that accepts, and divides the time between the addresses. */
  private Socket connect(Server server, long timeoutMs) throws IOException {
    Moment start = Moment.now();
    List<InetAddress> addresses = resolver.resolve(server.host(), timeoutMs);
    IOException failure = null;
    for (int i = 0; i < addresses.size(); i++) {
      long shareMs = (timeoutMs - start.elapsedMs()) / (addresses.size() - i);
      var socket = new Socket(Proxy.NO_PROXY);
      try {
        var address = new InetSocketAddress(addresses.get(i), server.port());
        socket.connect(address, (int) Math.max(shareMs, 1));
        return socket;
      } catch (IOException e) {
        socket.close();
        failure = e;
      }
    }
    throw failure;
  }

  private Socket secure(Socket socket, Server server) throws IOException {
    SSLContext context = settings.sslContext.get();
    SSLSocketFactory factory =
        context != null
            ? context.getSocketFactory()
            : (SSLSocketFactory) SSLSocketFactory.getDefault();
    var secure = (SSLSocket) factory.createSocket(socket, server.host(), server.port(), true);
    SSLParameters parameters = secure.getSSLParameters();
    parameters.setEndpointIdentificationAlgorithm("HTTPS"); // Verifies the host name.
    secure.setSSLParameters(parameters);
    secure.startHandshake();
    return secure;
  }

  static LockException unreachable(Exception cause) {
    String message = cause.getMessage() != null ? cause.getMessage() : cause.toString();
    return new UnavailableException("UNREACHABLE", message, cause);
  }

  /**
   * Describes the failure of each server. A rejection by one server determines the code, because it
   * says more than another server being down.
   */
  static LockException connectError(Map<Server, LockException> failures) {
    var message = new StringJoiner("; ", "Cannot connect to ", "");
    String code = "UNREACHABLE";
    Throwable cause = null;
    for (var failure : failures.entrySet()) {
      LockException error = failure.getValue();
      message.add(failure.getKey() + ": " + error.getMessage());
      cause = error.getCause() != null ? error.getCause() : cause;
      if (!error.is("UNREACHABLE") && !error.is("TIMEOUT") && !code.equals("STORE_MISMATCH")) {
        code = error.code();
      }
    }
    String advice = code.equals("UNREACHABLE") ? proxyAdvice(failures.keySet()) : "";
    return LockException.of(code, message + advice, cause);
  }

  /** Explains the likely cause on a network that allows connections only through a proxy. */
  private static String proxyAdvice(Set<Server> servers) {
    if (servers.stream().allMatch(server -> LOOPBACK.matcher(server.host()).matches())) {
      return "";
    }
    return Stream.of("HTTPS_PROXY", "https_proxy")
        .filter(variable -> !System.getenv().getOrDefault(variable, "").isEmpty())
        .map(variable -> " (" + variable + " is set, but distrilock connects directly)")
        .findFirst()
        .orElse("");
  }

  /** Whether a connection error will recur until someone changes a setting. */
  static boolean isMisconfigured(LockException error) {
    return error instanceof AccessDeniedException
        || error instanceof InvalidRequestException
        || error.is("UNSUPPORTED")
        || error.isCausedBy(CertificateException.class);
  }
}
