package distrilock;

/** Decides when a session pings, when its server counts as silent, and when the session ends. */
final class Heartbeat {
  /** What is left of the grace period after a ping is the outage that a session survives. */
  private static final int PINGS_PER_GRACE = 10;

  private static final long INTERVAL_MS_MAX = 3_000;

  /** After this many silent intervals, the server ends a session without a grace period [P-17]. */
  private static final int MISSED_HEARTBEATS = 3;

  /** Limits the pings while a store outage shrinks {@code validFor}. */
  private static final long INTERVAL_MS_MIN = 100;

  /**
   * How much longer a background ping can take, or 0 if there are none. Pings are sent that much
   * sooner, so that the session survives outages of the same length [P-201].
   */
  private long pingDelayMs;

  private Message hello;
  private long intervalMs;
  private Moment deadline;
  private Moment pingSent;
  private boolean isPingPending;
  private Moment received;

  /** When the first ping after {@link #received} was sent, or null. */
  private Moment probed;

  Heartbeat(Moment firstHelloSent) {
    deadline = firstHelloSent;
    pingSent = firstHelloSent;
  }

  private static long intervalMsFor(long graceMs) {
    return Math.min(graceMs / PINGS_PER_GRACE, INTERVAL_MS_MAX);
  }

  /** Returns whether the pings let the server delay its response. */
  boolean isBackground() {
    return pingDelayMs > 0;
  }

  /** Precedes the time at which the server may give the locks away [P-17, P-18, P-95]. */
  Moment deadline() {
    return deadline;
  }

  boolean hasGrace() {
    return hello.number("grace") > 0;
  }

  void onHello(Message response, Moment sent) {
    long offeredMs = response.number("pingDelay");
    if (hello == null && offeredMs <= intervalMsFor(response.number("grace")) / 2) {
      pingDelayMs = offeredMs;
    }
    hello = response;
    onMessage();
    extend(response, sent);
  }

  void onMessage() {
    received = Moment.now();
    probed = null;
  }

  /** Records a ping, and returns false if one is already pending. */
  boolean startPing() {
    if (isPingPending) {
      return false;
    }
    isPingPending = true;
    pingSent = Moment.now();
    if (probed == null) {
      probed = pingSent;
    }
    return true;
  }

  /** Takes the successful response to a ping, or null. */
  void onPong(Message response) {
    isPingPending = false;
    if (response != null) {
      extend(response, pingSent);
    }
  }

  long untilPingMs() {
    if (isPingPending) {
      return Moment.FOREVER_MS;
    }
    return pingSent.plus(intervalMs - pingDelayMs).remainingMs();
  }

  /** Returns the time until the session should try another server. */
  long untilSilentMs() {
    // Without a grace period the session cannot move, so leaving early gains nothing.
    if (!hasGrace() || (!isPingPending && probed == null)) {
      return Moment.FOREVER_MS;
    }
    long silenceMs = (probed != null ? probed : received).elapsedMs();
    return Math.min(2 * intervalMs, Session.RESPONSE_TIMEOUT_MS) + pingDelayMs - silenceMs;
  }

  /**
   * The deadline counts from when the request was sent. Its response may have been delayed while
   * the server's own count was running.
   */
  private void extend(Message response, Moment sent) {
    long lifetimeMs = hello.number("grace");
    if (hasGrace()) {
      intervalMs = intervalMsFor(lifetimeMs);
    } else {
      long heartbeatMs = hello.number("heartbeat");
      intervalMs = heartbeatMs > 0 ? heartbeatMs : Moment.FOREVER_MS;
      lifetimeMs = MISSED_HEARTBEATS * intervalMs;
      if (hello.has("validFor")) {
        lifetimeMs = Math.min(lifetimeMs, response.number("validFor"));
        intervalMs = Math.min(intervalMs, Math.max(lifetimeMs / 3, INTERVAL_MS_MIN));
      }
    }
    deadline = deadline.orLater(sent.safeDeadline(lifetimeMs, lifetimeMs));
  }
}
