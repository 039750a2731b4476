import { testInGuest } from "./guests.ts";

testInGuest("partitioned hosts with disconnected clients", { programs: ["validity.ts"] });

// On a busy machine a restart takes up to 10 s, and a partition lasts up to 3.5 s longer than requested.
// Locks are guaranteed to survive 5.5 s with a 10 s NFS lease, and 12 s with the NFS lease set here.
testInGuest("short partitions and file server restarts", {
  programs: ["outages.ts"],
  settings: { GUEST_NFS_LEASE: "20" },
});
