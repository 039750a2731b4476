import { testInGuest } from "./guests.ts";

testInGuest("handovers", { programs: ["handover.ts"], settings: { GUEST_NFS_LEASE: "90" } });
