package distrilock.spring;

import distrilock.LockClient;
import distrilock.LockException;
import distrilock.shedlock.DistrilockLockProvider;
import net.javacrumbs.shedlock.core.LockProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnExpression;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingClass;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;
import org.springframework.integration.support.locks.LockRegistry;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Adds a {@link LockClient} to a Spring Boot application, and an adapter for each framework on its
 * class path. The application's own beans take precedence.
 */
@AutoConfiguration
@EnableConfigurationProperties(DistrilockProperties.class)
public class DistrilockAutoConfiguration {
  private static final String REGISTRY_PREFIX = "registry/";
  private static final String INTEGRATION_7 =
      "org.springframework.integration.support.locks.DistributedLock";
  private static final String IS_HEALTH_ENABLED =
      "${management.health.distrilock.enabled:${management.health.defaults.enabled:true}}";

  /** Spring closes the client after its graceful shutdown, which a hook of ours would cut short. */
  @Bean
  @ConditionalOnMissingBean
  LockClient lockClient(DistrilockProperties properties, Environment environment) {
    String applicationName = environment.getProperty("spring.application.name");
    return properties.toBuilder(applicationName).closeOnExit(false).build();
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(TransactionSynchronizationManager.class)
  static class Transactions {
    @Bean
    @ConditionalOnMissingBean
    TransactionalLocks transactionalLocks(LockClient client) {
      return new TransactionalLocks(client);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(LockProvider.class)
  static class ShedLock {
    @Bean
    @ConditionalOnMissingBean(LockProvider.class)
    DistrilockLockProvider distrilockLockProvider(LockClient client) {
      return new DistrilockLockProvider(client);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = INTEGRATION_7)
  static class Integration7 {
    @Bean
    @ConditionalOnMissingBean(LockRegistry.class)
    DistrilockLockRegistry distrilockLockRegistry(LockClient client) {
      return new DistrilockLockRegistry(client, REGISTRY_PREFIX);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(LockRegistry.class)
  @ConditionalOnMissingClass(INTEGRATION_7)
  static class Integration6 {
    @Bean
    @ConditionalOnMissingBean(LockRegistry.class)
    Spring6LockRegistry distrilockLockRegistry(LockClient client) {
      return new Spring6LockRegistry(client, REGISTRY_PREFIX);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(HealthIndicator.class)
  @ConditionalOnExpression(IS_HEALTH_ENABLED)
  static class Boot4Health {
    @Bean
    @ConditionalOnMissingBean(name = "distrilockHealthIndicator")
    HealthIndicator distrilockHealthIndicator(LockClient client) {
      return () -> {
        try {
          client.ping();
          return Health.up().build();
        } catch (LockException e) {
          return Health.down(e).build();
        }
      };
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(org.springframework.boot.actuate.health.HealthIndicator.class)
  @ConditionalOnExpression(IS_HEALTH_ENABLED)
  static class Boot3Health {
    @Bean
    @ConditionalOnMissingBean(name = "distrilockHealthIndicator")
    org.springframework.boot.actuate.health.HealthIndicator distrilockHealthIndicator(
        LockClient client) {
      return () -> {
        try {
          client.ping();
          return org.springframework.boot.actuate.health.Health.up().build();
        } catch (LockException e) {
          return org.springframework.boot.actuate.health.Health.down(e).build();
        }
      };
    }
  }
}
