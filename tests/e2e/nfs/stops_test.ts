import { testInGuest } from "./guests.ts";

testInGuest("paused or killed daemons and clients, and a full disk", {
  programs: ["stops.ts", "full_disk.ts"],
});
