import { testInGuest } from "./guests.ts";

testInGuest("[smoke:nfs] two hosts increment a counter under a lock", { programs: ["counter.ts"] });

testInGuest("exclusion between two hosts", { programs: ["exclusion.ts"] });

testInGuest("backup and restore", { programs: ["backup.ts"] });
