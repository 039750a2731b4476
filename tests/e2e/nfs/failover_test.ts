import { testInGuest } from "./guests.ts";

testInGuest("failures of the active host", { programs: ["failover.ts"] });

testInGuest("handovers", { programs: ["handover.ts"], settings: { GUEST_NFS_LEASE: "90" } });
