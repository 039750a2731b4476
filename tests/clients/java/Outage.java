import distrilock.FencedLock;
import distrilock.LockClient;
import java.time.Duration;

/** Holds a reentrant lock until an outage ends it, never unlocks it, and then takes it again. */
class Outage {
  public static void main(String[] args) throws Exception {
    FencedLock lock = LockClient.builder().grace(Duration.ofSeconds(2)).build().asLock("a");
    lock.lock();
    System.out.println("held");
    while (lock.isHeldByCurrentThread()) {
      Thread.sleep(50);
    }
    System.out.println("lost");
    lock.lock();
    System.out.println("count " + lock.getHoldCount());
    lock.unlock();
  }
}
