import { testInGuest } from "./guests.ts";

testInGuest("partitioned hosts", { programs: ["cuts.ts"] });
