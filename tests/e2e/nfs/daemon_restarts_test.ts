import { testInGuest } from "./guests.ts";

testInGuest("daemon restarts and lock takeover by another daemon", {
  programs: ["daemon_restarts.ts"],
  settings: { GUEST_NFS_LEASE: "90" },
});
