package distrilock;

import static distrilock.Operator.inThread;
import static org.junit.jupiter.api.Assertions.*;

import distrilock.ScriptedServer.Peer;
import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Responses that are lost, late or uncertain. Each test starts with one lock held. */
@Timeout(value = 30, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class SessionTest {
  private static final LockRequest LEASE = LockRequest.of("b").ttl(Duration.ofMinutes(1));

  private ScriptedServer server;
  private LockClient client;
  private Peer peer;
  private HeldLock lock;
  private Map<String, Object> heldOnServer;

  @BeforeEach
  void holdALock() throws Exception {
    server = new ScriptedServer();
    client = LockClient.builder().servers(server.address()).build();
    var future = client.acquireAsync(LockRequest.of("a"));
    peer = server.accept();
    Message acquire = peer.expect("acquire");
    peer.grant(acquire);
    lock = future.get();
    heldOnServer = Json.object("lock", acquire.number("id"));
  }

  @AfterEach
  void close() throws IOException {
    server.close();
    client.close();
  }

  @Test
  void aResumeCancelsAGrantThatWasReportedAsFailed() throws Exception {
    var failed = client.acquireAsync(LockRequest.of("b"));
    Message acquire = peer.expect("acquire");
    peer.refuse(acquire, "STORE_UNAVAILABLE");
    assertFails(UnavailableException.class, failed);
    reconnect(List.of(heldOnServer, Json.object("lock", acquire.number("id"))));
    assertEquals(acquire.number("id"), peer.expect("cancel").number("request"));
    assertTrue(lock.isHeld());
  }

  @Test
  void aJobRequestsItsLockDuringAStoreOutage() throws Exception {
    var daily = JobSchedule.cron("@daily");
    var result = inThread(() -> client.once(LockRequest.of("b"), daily, run -> {}));
    peer.refuse(peer.expect("jobPeriod"), "STORE_UNAVAILABLE");
    peer.grant(peer.expect("acquire"));
    peer.respond(peer.expect("startJob"), "run", true, "due", 0, "attempt", 1);
    peer.respond(peer.expect("finishJob"));
    peer.respond(peer.expect("release"));
    assertTrue(result.get(5, TimeUnit.SECONDS).ran());
  }

  @Test
  void aLockThatAResumeDoesNotListIsLost() throws Exception {
    var loss = new CompletableFuture<LockLostException>();
    lock.onLost(loss::complete);
    reconnect(List.of());
    loss.get(5, TimeUnit.SECONDS);
    assertFalse(lock.isHeld());
  }

  @Test
  void aLossInTheSamePacketAsAResumeIsReported() throws Exception {
    var loss = new CompletableFuture<LockLostException>();
    lock.onLost(loss::complete);
    peer.disconnect();
    var push = Json.object("push", "lost", "lock", heldOnServer.get("lock"), "reason", "broken");
    server.acceptAndSend(List.of(push), "locks", List.of(heldOnServer));
    loss.get(5, TimeUnit.SECONDS);
  }

  @Test
  void aGrantInTheSamePacketAsAResumeIsDelivered() throws Exception {
    var waiter = client.acquireAsync(LockRequest.of("b"));
    long id = peer.expect("acquire").number("id");
    peer.disconnect();
    var grant = Json.object("id", id, "name", "b", "token", 8);
    server.acceptAndSend(List.of(grant), "locks", List.of(heldOnServer), "waiting", List.of(id));
    assertEquals(8, waiter.get(5, TimeUnit.SECONDS).token());
  }

  @Test
  void aReleaseIsRepeatedWhileItsOutcomeIsUnknown() throws Exception {
    var released = lock.releaseAsync();
    peer.refuse(peer.expect("release"), "STORE_UNAVAILABLE");
    peer.respond(peer.expect("release"));
    released.get();
  }

  @Test
  void aBreakThatOvertakesTheReleaseIsReported() throws Exception {
    var released = lock.releaseAsync();
    Message release = peer.expect("release");
    peer.send(Json.object("push", "lost", "lock", release.number("lock"), "reason", "broken"));
    peer.refuse(release, "NOT_HELD");
    assertFails(LockLostException.class, released);
  }

  @Test
  void aDrainMovesWaitersToANewSessionAndKeepsLocksInTheOldOne() throws Exception {
    var waiter = client.acquireAsync(LockRequest.of("b"));
    peer.refuse(peer.expect("acquire"), "DRAINING");
    Peer successor = server.accept();
    assertFalse(successor.hello.has("resume"));
    successor.grant(successor.expect("acquire"));
    waiter.get();
    var released = lock.releaseAsync();
    peer.respond(peer.expect("release"));
    released.get();
  }

  @Test
  void aLateLeaseIsReleasedIfItsKeyWasGenerated() throws Exception {
    Message request = grantAfterInterrupt(() -> client.lease(LEASE));
    assertEquals(request.string("key"), peer.expect("releaseLease").string("key"));
  }

  @Test
  void aLateLeaseIsKeptIfOthersMayRelyOnItsKey() throws Exception {
    grantAfterInterrupt(() -> client.lease(LEASE, "chosen"));
    peer.send(Json.object("push", "ping"));
    peer.expect("ping");
  }

  @Test
  void aLeaseReleaseWhoseResponseWasLostSucceeds() throws Exception {
    Lease lease = acquireLease();
    var released = CompletableFuture.runAsync(lease::release);
    peer.expect("releaseLease");
    reconnect(List.of(heldOnServer));
    peer.refuse(peer.expect("releaseLease"), "NOT_HELD");
    released.get();
  }

  @Test
  void aShorterTtlCountsBeforeItsResponseArrives() throws Exception {
    Lease lease = acquireLease();
    var renewed = CompletableFuture.runAsync(() -> lease.renew(Duration.ofSeconds(5)));
    Message renewal = peer.expect("renewLease");
    assertTrue(lease.remaining().toSeconds() < 5);
    peer.grant(renewal);
    renewed.get();

    var loss = new CompletableFuture<LockLostException>();
    lock.onLost(loss::complete);
    CompletableFuture.runAsync(() -> lock.expireAfter(Duration.ofMillis(100)));
    loss.get(1, TimeUnit.SECONDS);
  }

  private void reconnect(List<?> locks) throws IOException {
    peer.disconnect();
    peer = server.accept("locks", locks);
    assertTrue(peer.hello.has("resume"));
  }

  private Lease acquireLease() throws Exception {
    var lease = inThread(() -> client.lease(LEASE));
    peer.grant(peer.expect("lease"));
    return lease.get();
  }

  /** Grants a lease whose caller has just given up, and returns the request. */
  private Message grantAfterInterrupt(Callable<Lease> acquire) throws Exception {
    var task = new FutureTask<>(acquire);
    new Thread(task).start();
    Message request = peer.expect("lease");
    task.cancel(true);
    Message cancel = peer.expect("cancel");
    peer.grant(request);
    peer.respond(cancel);
    return request;
  }

  private static void assertFails(Class<? extends LockException> type, CompletableFuture<?> call) {
    assertInstanceOf(type, assertThrows(ExecutionException.class, call::get).getCause());
  }
}
