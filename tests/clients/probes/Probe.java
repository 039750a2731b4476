import distrilock.LockClient;
import java.util.Map;

/** Prints all that a program could log about each bad setting. See ../secrets_test.ts. */
final class Probe {
  public static void main(String[] args) throws ReflectiveOperationException {
    Map<String, String> environment = writableEnvironment();
    for (int i = 0; i < args.length; i += 3) {
      environment.put("DISTRILOCK_SERVER", args[i]);
      environment.put(args[i + 1], args[i + 2]);
      try (var client = LockClient.create()) {
        client.tryAcquire("a");
      } catch (Exception e) {
        e.printStackTrace(System.out);
      }
      environment.remove(args[i + 1]);
      System.out.println("\f");
    }
  }

  /** A JVM for each setting would be slow. Requires --add-opens for java.util. */
  @SuppressWarnings("unchecked")
  private static Map<String, String> writableEnvironment() throws ReflectiveOperationException {
    var field = System.getenv().getClass().getDeclaredField("m");
    field.setAccessible(true);
    return (Map<String, String>) field.get(System.getenv());
  }
}
