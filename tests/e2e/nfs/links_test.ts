import { testInGuest } from "./guests.ts";

testInGuest("hosts that are cut off, and clients with them", { programs: ["validity.ts"] });

// On a busy machine a restart takes up to 10 s, and for the host a cut lasts up to 3.5 s longer than asked
// for. Locks are sure to outlast 5.5 s with a lease of 10 s, and 12 s with this one.
testInGuest("short cuts, and restarts of the server", {
  programs: ["outages.ts"],
  settings: { GUEST_LEASE: "20" },
});
