package distrilock;

/**
 * One name, or one slot of a semaphore, in a lock or lease.
 *
 * @param token the fencing token, which is greater than that of every earlier conflicting grant
 * @param slot counted from 0, and 0 without a semaphore
 */
public record Grant(String name, long token, int slot) {}
