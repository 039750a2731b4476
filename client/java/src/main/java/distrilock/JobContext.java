package distrilock;

import java.time.Instant;
import java.util.Optional;

/**
 * One run of a job.
 *
 * @param lock the job's lock. Do not release it, or the outcome cannot be recorded.
 * @param due the start of the period, which makes a good idempotency key
 * @param attempt counts the runs in this period, from 1
 * @param lastSuccess the {@code due} of the last successful run
 */
public record JobContext(HeldLock lock, Instant due, int attempt, Optional<Instant> lastSuccess) {}
