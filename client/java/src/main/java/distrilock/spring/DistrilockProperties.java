package distrilock.spring;

import distrilock.LockClient;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import org.springframework.boot.context.properties.ConfigurationProperties;

/** The {@code distrilock.*} properties. {@link LockClient.Builder} has their defaults. */
@ConfigurationProperties("distrilock")
record DistrilockProperties(
    List<String> servers,
    String accessKey,
    String caFile,
    String name,
    String prefix,
    Duration grace,
    Duration connectTimeout) {
  LockClient.Builder toBuilder(String applicationName) {
    LockClient.Builder builder = LockClient.builder();
    Optional.ofNullable(servers).ifPresent(list -> builder.servers(list.toArray(String[]::new)));
    Optional.ofNullable(accessKey).ifPresent(key -> builder.accessKey(() -> key));
    Optional.ofNullable(caFile).map(Path::of).ifPresent(builder::caFile);
    Optional.ofNullable(name != null ? name : applicationName).ifPresent(builder::name);
    Optional.ofNullable(prefix).ifPresent(builder::prefix);
    Optional.ofNullable(grace).ifPresent(builder::grace);
    Optional.ofNullable(connectTimeout).ifPresent(builder::connectTimeout);
    return builder;
  }

  /** Keeps the access key out of logs. */
  @Override
  public String toString() {
    return "DistrilockProperties" + servers;
  }
}
