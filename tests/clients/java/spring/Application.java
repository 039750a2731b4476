package application;

import distrilock.LockClient;
import org.springframework.boot.Banner;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;

/** A Spring Boot application that has nothing but the client's JAR and its properties. */
@EnableAutoConfiguration
public class Application {
  /** Takes a lock. The arguments are properties. */
  public static void main(String[] args) throws InterruptedException {
    try (var context = builder().run(args)) {
      var client = context.getBean(LockClient.class);
      System.out.println("token " + client.withLock("a", lock -> lock.token()));
    }
  }

  static SpringApplicationBuilder builder(Class<?>... beans) {
    return new SpringApplicationBuilder(Application.class)
        .sources(beans)
        .bannerMode(Banner.Mode.OFF)
        .properties("logging.level.root=warn");
  }

  static ConfigurableApplicationContext start(Class<?>... beans) {
    return builder(beans).run();
  }
}
