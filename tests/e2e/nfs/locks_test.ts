import { testInGuest } from "./guests.ts";

testInGuest("[smoke:nfs] two hosts increment a counter under a lock", { programs: ["counter.ts"] });

testInGuest("lock files", { programs: ["lock_files.ts"] });

testInGuest("a slow network", { programs: ["burst.ts"], settings: { GUEST_DELAY: "2500us" } });

testInGuest("backups, repairs and openDirectory", { programs: ["commands.ts"] });
