package distrilock;

import java.util.List;
import java.util.Optional;

/**
 * The first 1,024 holders and waiters of a name in the order of their arrival, and their totals.
 *
 * @param external the mode in which another program holds the name's lock file
 */
public record NameReport(
    List<Party> held,
    List<Party> waiting,
    int heldCount,
    int waitingCount,
    Optional<Mode> external) {}
