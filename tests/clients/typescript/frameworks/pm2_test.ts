import { equal } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { startDaemonProcess, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { eventually } from "../../../support/eventually.ts";
import { createApplication, START_MS } from "./project.ts";

const SERVER = `
const { createClient } = require("@distrilock/client");
createClient().acquire("a");`;

Deno.test("PM2: in cluster mode, a client has its application's name", async () => {
  await using daemon = await startDaemonProcess();
  await using observer = await connect(daemon.url);
  using home = temporaryDirectory();
  using app = await createApplication({ "server.cjs": SERVER });
  const command = [
    "node",
    `${app.packages}/pm2/bin/pm2-runtime`,
    "server.cjs",
    "-i",
    "1",
    "--name",
    "billing",
  ];
  await using _pm2 = app.start(command, { DISTRILOCK_SERVER: daemon.url, PM2_HOME: home.path });
  const holder = await eventually("it locks", async () => (await observer.who("a")).held[0], START_MS);
  equal(holder.client?.name, "billing");
});
