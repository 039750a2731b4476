import { testInGuest } from "./guests.ts";

testInGuest("hosts that are cut off, and clients with them", { programs: ["validity.ts"] });

// A restart takes 3 s, and up to 10 s on a busy machine. Locks are sure to outlast 5.5 s with a lease of
// 10 s, and 12 s with this one.
testInGuest("restarts of the server", { programs: ["restarts.ts"], settings: { GUEST_LEASE: "20" } });
