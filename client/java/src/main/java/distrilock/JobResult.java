package distrilock;

/**
 * What {@link LockClient#once} has done.
 *
 * @param skipped empty if the job ran, and otherwise {@code succeeded}, {@code paused}, {@code
 *     postdated}, {@code deferred}, {@code missed} or {@code exhausted}
 */
public record JobResult(boolean ran, String skipped) {}
