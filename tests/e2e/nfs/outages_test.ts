import { testInGuest } from "./guests.ts";

testInGuest("failures of the file server", { programs: ["outages.ts"] });
