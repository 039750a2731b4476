package distrilock;

/**
 * What another process needs to find a lease. Pass it along with your job.
 *
 * @param key the lease's secret
 * @param token keeps a late caller from taking over a later lease of the same key. 0 matches any.
 */
public record LeaseId(String name, String key, long token) {
  /** Matches whichever lease the key holds on the name. */
  public LeaseId(String name, String key) {
    this(name, key, 0);
  }

  /** Keeps the key out of logs. */
  @Override
  public String toString() {
    return "LeaseId[name=" + name + ", token=" + token + "]";
  }
}
