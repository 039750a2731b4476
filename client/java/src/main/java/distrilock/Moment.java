package distrilock;

import java.time.Duration;
import java.util.concurrent.TimeUnit;

/**
 * A point in time on both of the JVM's clocks. The monotonic clock stops while the system is
 * suspended, and the wall clock can be set back. Neither may extend a lock.
 */
record Moment(long nanos, long wallMs) {
  /** Stands for "no limit" in deadline arithmetic, and is far from overflowing. */
  static final long FOREVER_MS = TimeUnit.DAYS.toMillis(3_650);

  static Moment now() {
    return new Moment(System.nanoTime(), System.currentTimeMillis());
  }

  /** Converts a duration for the wire. It rounds up, because 0 has a meaning of its own. */
  static long toMs(String parameter, Duration duration) {
    if (duration.isNegative()) {
      throw new InvalidRequestException(parameter + " must not be negative, but is " + duration);
    }
    long ms = Math.min(TimeUnit.MILLISECONDS.convert(duration), FOREVER_MS);
    return duration.getNano() % 1_000_000 == 0 ? ms : ms + 1;
  }

  /** Formats a duration with its unit. */
  static String describe(long ms) {
    return ms % 1_000 == 0 ? ms / 1_000 + "s" : ms + "ms";
  }

  Moment plus(long ms) {
    return new Moment(nanos + ms * 1_000_000, wallMs + ms);
  }

  /**
   * Returns until when to rely on a promise that {@code leftMs} of a lifetime remain, given in
   * response to a request that was sent at this moment. It allows 2% for clock drift, and 3% (at
   * most 1 s) for the holder to stop.
   */
  Moment safeDeadline(long leftMs, long lifetimeMs) {
    return plus(leftMs - leftMs / 50 - Math.min(lifetimeMs * 3 / 100, 1_000));
  }

  /** Returns the time until this moment, by whichever clock is further ahead. */
  long remainingMs() {
    return Math.min(-elapsedMs(), wallMs - System.currentTimeMillis());
  }

  /** Returns the time since this moment, by the monotonic clock. */
  long elapsedMs() {
    return (System.nanoTime() - nanos) / 1_000_000;
  }

  boolean isBefore(Moment other) {
    return nanos - other.nanos < 0;
  }

  Moment orLater(Moment other) {
    return isBefore(other) ? other : this;
  }
}
