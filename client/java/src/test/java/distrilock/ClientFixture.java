package distrilock;

import java.util.UUID;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Timeout;

/** The fixture of the tests that need a server. The scenarios in tests/clients cover the rest. */
@Timeout(value = 30, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
abstract class ClientFixture {
  @AutoClose final LockClient client = LockClient.create();
  @AutoClose final LockClient rival = LockClient.create();
  final String name = "test/" + UUID.randomUUID();
  final LockRequest request = LockRequest.of(name);
}
