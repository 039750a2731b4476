import distrilock.HeldLock;
import distrilock.LockClient;
import distrilock.LockRequest;
import java.io.IOException;
import java.io.PrintStream;
import java.util.concurrent.Executors;
import java.util.concurrent.locks.LockSupport;

/** Ends the JVM while it holds the lock "a", in the way that the argument selects. */
class Exit {
  public static void main(String[] args) throws Exception {
    delayStandardError();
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

  /** Makes the JVM halt before a warning is printed, unless the shutdown hook waits for it. */
  private static void delayStandardError() {
    System.setErr(
        new PrintStream(System.err, true) {
          @Override
          public void println(String line) {
            LockSupport.parkNanos(300_000_000);
            super.println(line);
          }
        });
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
