package distrilock

import "sync"

// confirmations is how many times in a row an address must report a store that has come back, before it is
// trusted again.
const confirmations = 8

// knownStores notices when a client's addresses lead to different stores, each of which would grant the same
// lock [P-185]. docs/internals/design/clients.md explains the rules, which all clients share.
type knownStores struct {
	mu        sync.Mutex
	sightings map[server]sighting // An address that does not respond keeps its entry.
}

type sighting struct {
	storeID  string
	formerID string // the store that the address had before
	doubts   int    // the confirmations that are still missing
}

// meet records a hello response, and returns an error if a new session at that address must not be used.
func (k *knownStores) meet(srv server, storeID string) error {
	if storeID == "" {
		return nil
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	seen := k.sightings[srv]
	switch storeID {
	case seen.storeID:
		seen.doubts = max(seen.doubts-1, 0)
	case seen.formerID:
		// A replaced store stays away. One that comes back is probably behind a load balancer, beside the other.
		seen = sighting{storeID: storeID, formerID: seen.storeID, doubts: confirmations}
	default:
		seen = sighting{storeID: storeID, formerID: seen.storeID}
	}
	k.sightings[srv] = seen
	for other, theirs := range k.sightings {
		if theirs.storeID != storeID {
			return storeMismatch(other.address() + " and " + srv.address())
		}
	}
	if seen.doubts > 0 {
		return storeMismatch("the servers behind " + srv.address())
	}
	return nil
}

func storeMismatch(servers string) error {
	return newError(codeStoreMismatch, "%s do not share a store, and could grant the same lock twice. "+
		"Start all servers on one store, or correct the client's addresses and restart it", servers)
}
