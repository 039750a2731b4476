package distrilock;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.InvalidPathException;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BiFunction;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** A client's validated settings, from its builder, the environment and the client config file. */
final class Settings {
  /** As a grace period, leaves the choice to the server [P-197]. */
  static final long SERVER_GRACE = -1;

  /** A null {@code sslContext} stands for the JVM's default. */
  private record ConfigFile(List<String> servers, String accessKey, SSLContext sslContext) {}

  final List<Server> servers;
  final Map<String, Object> identity;
  final String prefix;
  final long graceMs;
  final long connectTimeoutMs;

  /** These suppliers read their files again, and return null if nothing is configured. */
  final Supplier<String> accessKey;

  final Supplier<SSLContext> sslContext;

  Settings(LockClient.Builder options) {
    prefix = options.prefix;
    graceMs = options.graceMs;
    connectTimeoutMs = options.connectTimeoutMs;
    String name = options.name != null ? options.name : programName();
    identity = Json.object("name", name, "host", hostName(), "pid", ProcessHandle.current().pid());

    Optional<List<String>> addresses =
        Optional.ofNullable(options.servers)
            .or(() -> variable("DISTRILOCK_SERVER").map(list -> List.of(list.split(",", -1))));
    Supplier<ConfigFile> file = loadConfigFile(addresses.isPresent());
    servers = addresses.orElseGet(() -> file.get().servers).stream().map(Server::parse).toList();
    accessKey =
        Optional.ofNullable(options.accessKey)
            .or(() -> pathVariable("DISTRILOCK_ACCESS_KEY_FILE").map(Settings::keyFile))
            .orElse(() -> file.get().accessKey);
    sslContext =
        Optional.ofNullable(options.sslContext)
            .or(() -> pathVariable("DISTRILOCK_CA_FILE").map(Settings::caFile))
            .orElse(() -> file.get().sslContext);
  }

  private static Supplier<String> keyFile(Path path) {
    return reloading("the access key file", path, Settings::parseAccessKey);
  }

  static Supplier<SSLContext> caFile(Path path) {
    return reloading("the CA file", path, Settings::parseCertificates);
  }

  /** Adds the client's prefix to a name. */
  String qualify(String name) {
    if (name.isEmpty()) {
      throw new InvalidRequestException("A lock name must not be empty.");
    }
    return prefix.isEmpty() ? name : prefix + name;
  }

  static Optional<String> variable(String name) {
    return Optional.ofNullable(System.getenv(name)).filter(value -> !value.isEmpty());
  }

  private static Optional<Path> pathVariable(String name) {
    try {
      return variable(name).map(Path::of);
    } catch (InvalidPathException e) { // Its message quotes the value.
      throw new InvalidRequestException(
          "Invalid %s %s: expected a path. %s.".formatted(name, Secrets.NOT_SHOWN, e.getReason()));
    }
  }

  /** Ignores the default paths if there are servers, so that their key never reaches another. */
  private static Supplier<ConfigFile> loadConfigFile(boolean hasServers) {
    Optional<Path> path = pathVariable("DISTRILOCK_CLIENT_CONFIG");
    if (path.isEmpty() && !hasServers) {
      String home = variable("HOME").orElse(System.getProperty("user.home"));
      path =
          Stream.of(home + "/.config", "/etc")
              .map(directory -> Path.of(directory, "distrilock", "client.json"))
              .filter(Files::exists)
              .findFirst();
    }
    if (path.isEmpty()) {
      return () -> new ConfigFile(List.of("distrilock://127.0.0.1"), null, null);
    }
    return reloading("the client config", path.get(), Settings::parseConfigFile);
  }

  private static ConfigFile parseConfigFile(Path path, String text) {
    String invalid =
        "Invalid client config " + path + ": expected JSON with a list in \"servers\".";
    Message file;
    try {
      file = Json.parse(text);
    } catch (IllegalArgumentException e) {
      throw new InvalidRequestException(invalid); // The cause could quote the access key.
    }
    if (file.list("servers").isEmpty()) {
      throw new InvalidRequestException(invalid);
    }
    return new ConfigFile(
        file.list("servers").stream().map(String::valueOf).toList(),
        file.has("accessKey") ? parseAccessKey(path, file.string("accessKey")) : null,
        file.has("ca") ? parseCertificates(path, file.string("ca")) : null);
  }

  private static String parseAccessKey(Path path, String text) {
    if (text.isBlank()) {
      throw new InvalidRequestException("The access key in " + path + " is empty.");
    }
    return text.strip();
  }

  private static SSLContext parseCertificates(Path path, String pem) {
    String invalid = "Invalid CA in " + path + ": expected certificates in PEM format.";
    try {
      var trusted = KeyStore.getInstance(KeyStore.getDefaultType());
      trusted.load(null, null);
      var input = new ByteArrayInputStream(pem.getBytes(StandardCharsets.UTF_8));
      for (Certificate ca : CertificateFactory.getInstance("X.509").generateCertificates(input)) {
        trusted.setCertificateEntry("ca" + trusted.size(), ca);
      }
      if (trusted.size() == 0) {
        throw new InvalidRequestException(invalid);
      }
      var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      trust.init(trusted);
      var context = SSLContext.getInstance("TLS");
      context.init(null, trust.getTrustManagers(), null);
      return context;
    } catch (GeneralSecurityException | IOException e) {
      throw new InvalidRequestException(invalid, e);
    }
  }

  /**
   * Reads a file, and returns a supplier that reads it again. The supplier falls back to the last
   * good content: a reconnect must not fail, and lose its locks, because the file is being
   * replaced. Errors call the file {@code what} if its path may be the secret itself.
   */
  private static <T> Supplier<T> reloading(
      String what, Path path, BiFunction<Path, String, T> parse) {
    var last = new AtomicReference<>(parse.apply(path, read(what, path)));
    return () -> {
      try {
        last.set(parse.apply(path, read(what, path)));
      } catch (InvalidRequestException e) {
        Threads.warn("Using the previous content of " + path + ". " + e.getMessage(), null);
      }
      return last.get();
    };
  }

  private static String read(String what, Path path) {
    try {
      return Files.readString(path);
    } catch (IOException e) {
      if (Secrets.isPlainPath(path.toString())) {
        throw new InvalidRequestException("Cannot read " + what + ": " + e, e);
      }
      // The cause would quote the value.
      throw new InvalidRequestException(
          "Cannot read %s %s: %s.".formatted(what, Secrets.NOT_SHOWN, e.getClass().getName()));
    }
  }

  private static String programName() {
    String program = System.getProperty("sun.java.command", "java").split(" ")[0];
    return program.replaceFirst(".*[/\\\\]", "");
  }

  /** {@code InetAddress.getLocalHost} would wait for DNS. Given null, the server shows our IP. */
  private static String hostName() {
    try {
      return Files.readString(Path.of("/proc/sys/kernel/hostname")).strip();
    } catch (IOException notLinux) {
      return variable("COMPUTERNAME").or(() -> variable("HOSTNAME")).orElse(null);
    }
  }
}
