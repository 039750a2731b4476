package distrilock;

import static distrilock.Operator.breakLock;
import static distrilock.Operator.eventually;
import static distrilock.Operator.isFree;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** A thread holds one name, locks it again together with another, and loses one of the two. */
@EnabledIfEnvironmentVariable(named = "DISTRILOCK_SERVER", matches = ".+")
class WidenedLockTest extends ClientFixture {
  private final String added = name + "/added";
  private final FencedLock outer = client.asLock(name);
  private final FencedLock both = client.asLock(LockRequest.of(name, added));

  private void widenAndLose(String lostName) {
    outer.lock();
    both.lock();
    both.lock();
    breakLock(lostName);
    client.ping(); // The notice of the loss precedes the response.
  }

  @Test
  void aGuardedUnlockLeavesTheAddedNameFree() {
    widenAndLose(name);
    assertFalse(both.isHeldByCurrentThread());
    eventually(() -> isFree(added));
  }

  @Test
  void aGuardedUnlockLeavesTheOuterHoldAsItWas() {
    widenAndLose(added);
    assertFalse(both.isHeldByCurrentThread());
    assertEquals(1, outer.getHoldCount());
    outer.unlock();
    assertTrue(isFree(name));
  }

  @Test
  void anUnlockAfterTheCheckReportsTheLossAndKeepsTheOuterHold() {
    widenAndLose(added);
    assertFalse(both.isHeldByCurrentThread());
    var error = assertThrows(IllegalMonitorStateException.class, both::unlock);
    assertInstanceOf(LockLostException.class, error.getCause());
    assertEquals(1, outer.getHoldCount());
  }

  @Test
  void aCheckAfterAnUnlockUndoesOnlyTheRemainingEntry() {
    client.asLock(added).lock();
    widenAndLose(name);
    assertThrows(IllegalMonitorStateException.class, both::unlock);
    assertFalse(both.isHeldByCurrentThread());
    assertEquals(1, client.asLock(added).getHoldCount());
  }
}
