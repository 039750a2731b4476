package distrilock;

import java.time.Duration;
import java.time.ZoneId;
import java.util.HashMap;
import java.util.Map;

/** When a job is due. See {@link LockClient#once}. */
public final class Schedule {
  private final Map<String, Object> fields;

  private Schedule(Map<String, Object> fields) {
    this.fields = fields;
  }

  /** A crontab expression, such as {@code 0 3 * * *}, in the JVM's default time zone. */
  public static Schedule cron(String expression) {
    return new Schedule(Map.of("schedule", expression));
  }

  /** A crontab expression in an IANA time zone. */
  public static Schedule cron(String expression, ZoneId zone) {
    return new Schedule(Map.of("schedule", expression, "tz", nameOf(zone)));
  }

  /** Periods of a fixed length. */
  public static Schedule every(Duration period) {
    return new Schedule(Map.of("every", period.toMillis()));
  }

  /** Returns the request fields for a call that began at {@code invokedMs} on the steady clock. */
  Map<String, Object> fields(long invokedMs) {
    var all = new HashMap<>(fields);
    all.put("localTz", nameOf(ZoneId.systemDefault()));
    all.put("now", System.currentTimeMillis());
    all.put("waited", Tasks.nowMs() - invokedMs);
    return all;
  }

  /** Java calls {@code ZoneOffset.UTC} "Z", which is not an IANA name. */
  private static String nameOf(ZoneId zone) {
    return zone.getId().equals("Z") ? "UTC" : zone.getId();
  }
}
