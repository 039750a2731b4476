import { testInGuest } from "./guests.ts";

testInGuest("unsupported mounts", { programs: ["refusals.ts"], settings: { GUEST_V3: "1" } });
