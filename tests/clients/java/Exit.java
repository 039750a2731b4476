import distrilock.LockClient;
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
      default -> Executors.newSingleThreadExecutor().submit(() -> workUntilEndOfInput(client));
    }
  }

  private static int workUntilEndOfInput(LockClient client)
      throws IOException, InterruptedException {
    try (var lock = client.acquire("a")) {
      lock.onLost(error -> System.out.println("lost"));
      System.out.println("held");
      return System.in.read();
    }
  }
}
