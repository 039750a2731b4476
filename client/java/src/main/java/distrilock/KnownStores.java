package distrilock;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;

/**
 * Notices when a client's addresses lead to different stores, each of which would grant the same
 * lock [P-185]. {@code docs/internals/design/clients.md} explains the rules, which all clients
 * share.
 */
final class KnownStores {
  /** How many times in a row an address must report a store that has come back. */
  private static final int CONFIRMATIONS = 8;

  /**
   * @param formerId the store that the address had before, or null
   * @param doubts the confirmations that are still missing
   */
  private record Sighting(String storeId, String formerId, int doubts) {
    Sighting next(String id) {
      if (id.equals(storeId)) {
        return new Sighting(id, formerId, Math.max(doubts - 1, 0));
      }
      // A replaced store stays away. One that comes back is probably behind a load balancer,
      // beside the other.
      return new Sighting(id, storeId, id.equals(formerId) ? CONFIRMATIONS : 0);
    }
  }

  /** An address that does not respond keeps its entry. */
  private final Map<Server, Sighting> sightings = new LinkedHashMap<>();

  /** Records a hello response, and returns an error if a new session there must not be used. */
  synchronized Optional<LockException> meet(Server server, Message hello) {
    if (!hello.has("storeId")) {
      return Optional.empty();
    }
    String storeId = hello.string("storeId");
    Sighting last = sightings.getOrDefault(server, new Sighting(storeId, null, 0));
    Sighting sighting = last.next(storeId);
    sightings.put(server, sighting);
    for (var other : sightings.entrySet()) {
      if (!other.getValue().storeId.equals(storeId)) {
        return mismatch(other.getKey() + " and " + server);
      }
    }
    return sighting.doubts > 0 ? mismatch("the servers behind " + server) : Optional.empty();
  }

  private static Optional<LockException> mismatch(String servers) {
    String message =
        servers
            + " do not share a store, and could grant the same lock twice. Start all servers on"
            + " one store, or correct the client's addresses and restart it";
    return Optional.of(LockException.of("STORE_MISMATCH", message));
  }
}
