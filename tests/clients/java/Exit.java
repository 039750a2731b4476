import distrilock.HeldLock;
import distrilock.LockClient;
import distrilock.LockRequest;
import java.io.IOException;
import java.util.concurrent.Executors;

/** Ends the JVM while it holds the lock "a", in the way that the argument selects. */
class Exit {
  public static void main(String[] args) throws Exception {
    var client = LockClient.create();
    switch (args[0]) {
      case "return" -> client.acquire("a");
      case "exit" ->
          client.withLock(
              "a",
              lock -> {
                System.exit(0);
                return null;
              });
      case "async" -> workInBackground(client.acquireAsync(LockRequest.of("a")).join());
      default ->
          Executors.newSingleThreadExecutor()
              .submit(() -> workUntilEndOfInput(client.acquire("a")));
    }
  }

  private static void workInBackground(HeldLock lock) {
    Executors.newSingleThreadExecutor().submit(() -> workUntilEndOfInput(lock));
  }

  private static int workUntilEndOfInput(HeldLock lock) throws IOException {
    try (lock) {
      lock.onLost(error -> System.out.println("lost"));
      System.out.println("held");
      return System.in.read();
    }
  }
}
