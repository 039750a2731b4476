package distrilock;

import com.google.gson.JsonParseException;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/**
 * Connection settings from the builder, the environment and the client config file, in that order.
 */
record Settings(List<URI> servers, Supplier<String> accessKey, SSLContext tls) {
  private static final int NATIVE_PORT = 13123;
  private static final int HTTP_PORT = 13124;

  private record ConfigFile(List<String> servers, String accessKey, String ca) {}

  /** Fills in the arguments that are null. The access key and {@code tls} may remain null. */
  static Settings resolve(String servers, Supplier<String> accessKey, SSLContext tls) {
    String addresses = servers != null ? servers : variable("DISTRILOCK_SERVER").orElse(null);
    // The key in a default file must never be sent to a server that was specified elsewhere.
    Optional<Path> path =
        file("DISTRILOCK_CLIENT_CONFIG")
            .or(() -> addresses == null ? defaultConfig() : Optional.empty());
    ConfigFile config =
        path.map(Settings::readConfig)
            .orElse(new ConfigFile(List.of("distrilock://127.0.0.1"), null, null));
    if (accessKey == null) {
      accessKey = rereading(() -> readAccessKey(path));
    }
    if (tls == null) {
      String ca = file("DISTRILOCK_CA_FILE").map(Settings::read).orElse(config.ca());
      tls = ca == null ? null : trusting(ca);
    }
    List<String> list = addresses == null ? config.servers() : List.of(addresses.split(",", -1));
    return new Settings(list.stream().map(Settings::httpAddress).toList(), accessKey, tls);
  }

  /** Returns the base URL of a server's HTTP port, given an address that any client accepts. */
  static URI httpAddress(String address) {
    try {
      var uri = new URI(address.strip()).parseServerAuthority();
      if (uri.getHost() == null || uri.getUserInfo() != null || uri.getPort() > 65535) {
        throw new URISyntaxException(address, "expected a host and a port");
      }
      String scheme =
          switch (String.valueOf(uri.getScheme())) {
            case "http", "ws", "distrilock" -> "http";
            case "https", "wss", "distrilocks" -> "https";
            default -> throw new URISyntaxException(address, "the scheme is unknown");
          };
      int port = uri.getPort();
      if (uri.getScheme().startsWith("distrilock")) {
        if (port != -1 && port != NATIVE_PORT) {
          throw new URISyntaxException(address, "the Java client needs the server's HTTP port");
        }
        port = HTTP_PORT;
      }
      String prefix = uri.getPath().replaceFirst("/(v1/ws)?$", "");
      return new URI(scheme, null, uri.getHost(), port, prefix, null, null);
    } catch (URISyntaxException e) {
      throw new InvalidRequestException(
          "Invalid server address \"%s\": %s. Use the form http://host:13124."
              .formatted(address, e.getReason()),
          e);
    }
  }

  private static Optional<String> variable(String name) {
    return Optional.ofNullable(System.getenv(name)).filter(value -> !value.isEmpty());
  }

  private static Optional<Path> file(String variable) {
    return variable(variable).map(Path::of);
  }

  private static Optional<Path> defaultConfig() {
    String home = variable("HOME").orElse(System.getProperty("user.home"));
    return Stream.of(Path.of(home, ".config"), Path.of("/etc"))
        .map(folder -> folder.resolve("distrilock/client.json"))
        .filter(Files::exists)
        .findFirst();
  }

  private static ConfigFile readConfig(Path path) {
    String invalid =
        "Invalid client config "
            + path
            + ": expected JSON with a list of addresses in \"servers\".";
    try {
      ConfigFile config = Transport.JSON.fromJson(read(path), ConfigFile.class);
      if (config == null
          || config.servers() == null
          || config.servers().isEmpty()
          || config.servers().contains(null)) {
        throw new InvalidRequestException(invalid);
      }
      return config;
    } catch (JsonParseException e) {
      // The cause is omitted, because it could quote the access key.
      throw new InvalidRequestException(invalid);
    }
  }

  private static String readAccessKey(Optional<Path> config) {
    return file("DISTRILOCK_ACCESS_KEY_FILE")
        .map(Settings::read)
        .or(() -> config.map(Settings::readConfig).map(ConfigFile::accessKey))
        .orElse(null);
  }

  private static String read(Path path) {
    try {
      String text = Files.readString(path);
      if (text.isBlank()) {
        throw new InvalidRequestException("The file " + path + " is empty.");
      }
      return text;
    } catch (IOException e) {
      throw new InvalidRequestException("Cannot read " + path + ": " + e, e);
    }
  }

  /** Follows key rotation. A renewal must not fail because the file is being replaced. */
  private static Supplier<String> rereading(Supplier<String> reader) {
    var last = new AtomicReference<>(reader.get());
    return () -> {
      try {
        last.set(reader.get());
      } catch (InvalidRequestException e) {
        Tasks.LOG.log(Level.DEBUG, "Using the previous access key.", e);
      }
      return last.get();
    };
  }

  private static SSLContext trusting(String pem) {
    try {
      var store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      var input = new ByteArrayInputStream(pem.getBytes(StandardCharsets.UTF_8));
      for (var certificate : CertificateFactory.getInstance("X.509").generateCertificates(input)) {
        store.setCertificateEntry("ca" + store.size(), certificate);
      }
      var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      trust.init(store);
      var context = SSLContext.getInstance("TLS");
      context.init(null, trust.getTrustManagers(), null);
      return context;
    } catch (GeneralSecurityException | IOException e) {
      throw new InvalidRequestException("Invalid CA: expected certificates in PEM format.", e);
    }
  }
}
