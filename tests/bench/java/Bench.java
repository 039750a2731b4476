import com.sun.management.OperatingSystemMXBean;
import distrilock.JobSchedule;
import distrilock.LockClient;
import distrilock.LockRequest;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.Lock;
import java.util.function.Function;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import org.redisson.Redisson;
import org.redisson.config.Config;

/**
 * The Java counterpart of ../application.ts. Both libraries have default settings, and are used
 * through {@link Lock}. Usage: {@code Bench distrilock|redisson PORT}
 */
class Bench {
  private static final Pattern RUN =
      Pattern.compile("\"tasks\":(\\d+).*\"names\":\"(\\w+)\".*,(\\d+)]");
  private static final Pattern FEATURE = Pattern.compile("\"feature\":\"(\\w+)\",\"size\":(\\d+)");

  private final Set<Thread> earlierThreads = Thread.getAllStackTraces().keySet();
  private final ExecutorService workers = Executors.newCachedThreadPool();
  private final AtomicLong lastName = new AtomicLong();
  private final List<Lock> held = new ArrayList<>();
  private final Function<String, Lock> locks;
  private LockClient client;
  private String feature;
  private int size;

  private Bench(String library, String address) {
    if (library.equals("distrilock")) {
      client = LockClient.builder().servers("distrilock://" + address).build();
      locks = client::asLock;
    } else {
      var config = new Config();
      config.useSingleServer().setAddress("redis://" + address);
      locks = Redisson.create(config)::getLock;
    }
  }

  public static void main(String[] args) throws Exception {
    var bench = new Bench(args[0], "127.0.0.1:" + args[1]);
    var input = new BufferedReader(new InputStreamReader(System.in));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      System.out.println(bench.execute(line));
    }
    System.exit(0);
  }

  private Object execute(String command) throws Exception {
    var run = RUN.matcher(command);
    if (run.find()) {
      var used = FEATURE.matcher(command);
      feature = used.find() ? used.group(1) : "lock";
      size = feature.equals("lock") ? 0 : Integer.parseInt(used.group(2));
      return run(Integer.parseInt(run.group(1)), run.group(2), Long.parseLong(run.group(3)));
    }
    if (command.startsWith("[\"hold\"")) {
      return hold(Integer.parseInt(command.split(",")[1]));
    }
    return command.startsWith("[\"threads\"") ? libraryThreads() : unlockAll();
  }

  private String run(int tasks, String names, long durationMs) throws Exception {
    long startCpu = cpuNanos();
    long start = System.nanoTime();
    long end = start + durationMs * 1_000_000;
    var count = new AtomicLong();
    var loops = new ArrayList<Callable<Long>>();
    for (int task = 0; task < tasks; task++) {
      String own = "own/" + task;
      loops.add(() -> loop(names, own, end, count));
    }
    long worst = 0;
    for (var result : workers.invokeAll(loops)) {
      worst = Math.max(worst, result.get());
    }
    return "{\"count\":%s,\"worstMs\":%s,\"elapsedMs\":%s,\"cpuMicros\":%s}"
        .formatted(
            count, worst / 1e6, (System.nanoTime() - start) / 1e6, (cpuNanos() - startCpu) / 1e3);
  }

  /** Returns the longest call in nanoseconds. */
  private long loop(String names, String own, long end, AtomicLong count)
      throws InterruptedException {
    long worst = 0;
    for (long called = System.nanoTime(); called - end < 0; called = System.nanoTime()) {
      String name =
          switch (names) {
            case "own" -> own;
            case "new" -> "new/" + lastName.incrementAndGet();
            default -> "hot";
          };
      use(name);
      worst = Math.max(worst, System.nanoTime() - called);
      count.incrementAndGet();
    }
    return worst;
  }

  private void use(String name) throws InterruptedException {
    switch (feature) {
      case "lease" -> client.lease(LockRequest.of(name).ttl(Duration.ofSeconds(30))).release();
      case "names" -> {
        var names = IntStream.range(0, size).mapToObj(index -> name + "/" + index);
        client.acquire(LockRequest.of(names.toArray(String[]::new))).close();
      }
      case "semaphore" -> client.acquire(LockRequest.of(name).slots(size).take(size / 2)).close();
      case "job" -> {
        var schedule = JobSchedule.every(Duration.ofHours(1)).force();
        client.once("job/" + lastName.get() % size, schedule, run -> {});
      }
      case "leader" -> leadOnce(LockRequest.of(name).reason("x".repeat(size)));
      default -> {
        Lock lock = locks.apply(name);
        lock.lock();
        lock.unlock();
      }
    }
  }

  private void leadOnce(LockRequest request) throws InterruptedException {
    try {
      client.lead(
          request,
          Duration.ofSeconds(10),
          lock -> {
            throw new CancellationException();
          });
    } catch (CancellationException resigned) {
      // The first term has ended the campaign.
    }
  }

  private int hold(int count) {
    for (int i = 0; i < count; i++) {
      Lock lock = locks.apply("held/" + i);
      lock.lock();
      held.add(lock);
    }
    return count;
  }

  /** Counts every thread that has been started since before the library was loaded. */
  private int libraryThreads() {
    var threads = new HashSet<>(Thread.getAllStackTraces().keySet());
    threads.removeAll(earlierThreads);
    return threads.size();
  }

  /** Returns how many of the locks were still held. Both libraries throw for the others. */
  private int unlockAll() {
    int kept = 0;
    for (Lock lock : held) {
      try {
        lock.unlock();
        kept++;
      } catch (IllegalMonitorStateException | distrilock.LockLostException lost) {
        // The result counts it.
      }
    }
    return kept;
  }

  private static long cpuNanos() {
    return ManagementFactory.getPlatformMXBean(OperatingSystemMXBean.class).getProcessCpuTime();
  }
}
