import { testInGuest } from "./guests.ts";

testInGuest("daemons that are restarted, and others that continue their locks", {
  programs: ["daemon_restarts.ts"],
  settings: { GUEST_LEASE: "90" },
});
