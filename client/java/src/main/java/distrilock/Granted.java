package distrilock;

import java.util.List;

/** What a {@link HeldLock} or {@link Lease} holds. */
public interface Granted {
  /** Returns every name or slot with its token, sorted by name. */
  List<Grant> grants();

  Mode mode();

  /** Returns the first name. */
  default String name() {
    return grants().get(0).name();
  }

  /** Returns the first fencing token. Make the protected resource reject lower tokens. */
  default long token() {
    return grants().get(0).token();
  }

  /** Returns the first slot of a semaphore, counted from 0. */
  default int slot() {
    return grants().get(0).slot();
  }
}
