/**
 * `distrilock init`: creates or updates the credentials and settings of an installation. Works offline. See
 * `docs/internals/design/packaging.md#provisioning-with-init`.
 *
 * @module
 */
import { createPrivateKey as parsePrivateKey, X509Certificate } from "node:crypto";
import { basename } from "node:path";
import { EXIT_CODES, type ParsedArgs, UsageError } from "../../../client/cli/command.ts";
import { printData, printMessage } from "../../../client/cli/output.ts";
import { type ClientConfig, parseClientConfig } from "../../../client/typescript/client_config.ts";
import unit from "../../../deploy/systemd/distrilock.service" with { type: "text" };
import { createCa, createPrivateKey, createServerCertificate } from "../../net/certificates.ts";
import { assert } from "../../runtime/assert.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { newAccessKey, parseAccessKeys, SUBJECT } from "../../auth/access_keys.ts";
import { accessKeyLine } from "../access_key.ts";
import { Directory } from "./directory.ts";
import installer from "./install.sh" with { type: "text" };
import { certificateHosts, serverEnvironment, type Topology, updateTopology, urlHost } from "./topology.ts";

const TOPOLOGY_FILE = "topology.json";
const ADMIN = "admin";
const ADMIN_RULES = ["read,acquire,break,admin:*"];
const CLIENT_RULES = ["read,acquire:*"];
/** Ends a here-document in the installer. */
const DELIMITER = "END_OF_FILE";

/**
 * Runs the command, and resolves to its exit code.
 *
 * @throws {UsageError} for an invalid option or file. Nothing has then been written.
 */
export async function init(args: ParsedArgs): Promise<number> {
  const directory = new Directory(args.operands[0]!);
  try {
    const topology = update(directory, args);
    directory.save();
    await printData(nextSteps(directory, topology));
    return EXIT_CODES.ok;
  } catch (error) {
    if (!isSystemError(error)) throw error;
    printMessage(`Cannot set up ${directory.path(".")}: ${error.message}`);
    return EXIT_CODES.unreachable;
  }
}

function update(directory: Directory, args: ParsedArgs): Topology {
  const previous = directory.has(TOPOLOGY_FILE) ? directory.parse(TOPOLOGY_FILE, parseTopology) : undefined;
  const topology = updateTopology(previous, args);
  if (!previous) create(directory);
  directory.parse("access-keys", parseAccessKeys);
  if (previous && previous.servers.join() !== topology.servers.join()) {
    for (const name of clientNames(directory)) {
      directory.write(
        clientFile(name),
        toJson({ ...readClient(directory, name), servers: urlsOf(topology.servers) }),
      );
    }
  }
  if (!directory.has(clientFile(ADMIN))) addClient(directory, topology, ADMIN, ADMIN_RULES);
  const clients = args.text("clients")?.split(",") ?? [];
  const rules = args.texts("allow");
  if (rules.length > 0 && clients.length === 0) throw new UsageError("Option --allow requires --clients.");
  for (const name of clients) {
    addClient(directory, topology, name.trim(), rules.length > 0 ? rules : CLIENT_RULES);
  }

  const renewsAll = args.has("renew") || previous?.aliases.join() !== topology.aliases.join();
  for (const server of topology.servers) {
    const isComplete = ["key.pem", "cert.pem"].every((name) => directory.has(serverFile(server, name)));
    const isNew = !previous?.servers.includes(server);
    if (renewsAll || isNew || !isComplete) issueCertificate(directory, topology, server);
    writeBundle(directory, topology, server);
  }
  // Saved last, so that an interrupted change of the topology can be repeated.
  directory.write(TOPOLOGY_FILE, toJson(topology));
  return topology;
}

function parseTopology(text: string): Topology {
  const { servers, aliases, etcd } = JSON.parse(text);
  if ([servers, aliases, etcd].every(Array.isArray)) return { servers, aliases, etcd };
  throw new TypeError('expected the lists "servers", "aliases" and "etcd".');
}

function create(directory: Directory): void {
  if (directory.list(".").length > 0) {
    const root = directory.path(".");
    throw new UsageError(
      `Cannot use ${root}: it is not empty and has no ${TOPOLOGY_FILE}. Choose a new directory.`,
    );
  }
  const { certificate, key } = createCa(Date.now());
  directory.write(".gitignore", "*\n");
  directory.write("ca.key", key);
  directory.write("ca.pem", certificate);
  directory.write(
    "access-keys",
    '# Edit the original of this file, then run "distrilock init" and install the servers again.\n',
  );
}

function addClient(
  directory: Directory,
  { servers }: Topology,
  name: string,
  rules: readonly string[],
): void {
  if (!SUBJECT.test(name)) {
    throw new UsageError(
      `Invalid --clients ${JSON.stringify(name)}: expected 1 to 64 letters, digits or . _ - @ characters.`,
    );
  }
  const file = clientFile(name);
  if (directory.has(file)) {
    throw new UsageError(
      `Client "${name}" already exists. To give it a second key, move ${directory.path(file)} away first.`,
    );
  }
  const accessKey = newAccessKey();
  const line = accessKeyLine(accessKey, [name, ...rules]);
  directory.write("access-keys", `${directory.read("access-keys").trimEnd()}\n${line}`);
  directory.write(file, toJson({ servers: urlsOf(servers), accessKey, ca: directory.read("ca.pem") }));
}

/** Keeps an existing private key, so that a running server never sees a mismatched pair. */
function issueCertificate(directory: Directory, topology: Topology, server: string): void {
  const keyFile = serverFile(server, "key.pem");
  if (!directory.has(keyFile)) directory.write(keyFile, createPrivateKey());
  directory.parse(keyFile, parsePrivateKey);
  const caCertificate = directory.parse("ca.pem", (pem) => new X509Certificate(pem));
  if (!caCertificate.checkPrivateKey(directory.parse("ca.key", parsePrivateKey))) {
    throw new UsageError(`Cannot use ${directory.path("ca.key")}: it is not the key of ca.pem.`);
  }
  const ca = { certificate: directory.read("ca.pem"), key: directory.read("ca.key") };
  const hosts = certificateHosts(topology, server);
  directory.write(
    serverFile(server, "cert.pem"),
    createServerCertificate(ca, directory.read(keyFile), hosts, Date.now()),
  );
}

/** Writes a script that contains and installs all files of a server. */
function writeBundle(directory: Directory, topology: Topology, server: string): void {
  const files = {
    "init.env": serverEnvironment(topology, server),
    "access-keys": directory.read("access-keys"),
    "ca.pem": directory.read("ca.pem"),
    "cert.pem": directory.read(serverFile(server, "cert.pem")),
    "key.pem": directory.read(serverFile(server, "key.pem")),
    // On a server, commands such as `drain` must reach that server.
    "client.json": toJson({ ...readClient(directory, ADMIN), servers: urlsOf([server]) }),
    "distrilock.service": unit,
  };
  const commands = Object.entries(files).map(([name, text]) => {
    assert(!text.split("\n").includes(DELIMITER), "no line of a valid file is the delimiter");
    return `cat >${name} <<'${DELIMITER}'\n${text.trimEnd()}\n${DELIMITER}`;
  });
  // A checkout or an editor on Windows may have added carriage returns, which sh does not accept.
  const script = installer.replace("  : FILES", () => commands.join("\n")).replaceAll("\r\n", "\n");
  directory.write(serverFile(server, "install.sh"), script);
}

function nextSteps(directory: Directory, topology: Topology): string {
  const path = (name: string) => shellWord(directory.path(name));
  const servers = topology.servers.filter((server) => directory.isChanged(serverFile(server, "install.sh")));
  const clients = clientNames(directory).filter((name) =>
    name !== ADMIN && directory.isChanged(clientFile(name))
  );
  if (servers.length + clients.length === 0) return `${directory.path(".")} is up to date.\n`;
  const steps = {
    "Install or update the servers:": servers.map((server) =>
      `ssh root@${server} sh <${path(serverFile(server, "install.sh"))}`
    ),
    "Copy each client's file to /etc/distrilock/client.json on its host, and chown it to the application's user:":
      clients.map((name) => path(clientFile(name))),
    "Check the result:": [
      `distrilock status --connect-timeout 1m --client-config ${path(clientFile(ADMIN))}`,
    ],
    [`Sign in to the web UI with the accessKey in ${path(clientFile(ADMIN))}:`]: [
      `https://${urlHost(topology.servers[0]!)}:13124/`,
    ],
  };
  const paragraphs = Object.entries(steps)
    .filter(([, lines]) => lines.length > 0)
    .map(([heading, lines]) => [heading, ...lines].join("\n  "));
  const summary = `Wrote ${directory.path(".")}. Keep this directory private, and back it up.`;
  return `${[summary, ...paragraphs].join("\n\n")}\n`;
}

function shellWord(text: string): string {
  return /^[\w./@:-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

function clientNames(directory: Directory): string[] {
  return directory.list("clients").filter((file) => file.endsWith(".json")).map((file) =>
    basename(file, ".json")
  ).sort();
}

function readClient(directory: Directory, name: string): ClientConfig {
  return directory.parse(clientFile(name), (text) => parseClientConfig(text, `of "${name}"`));
}

function clientFile(name: string): string {
  return `clients/${name}.json`;
}

function serverFile(server: string, name: string): string {
  return `servers/${server}/${name}`;
}

function urlsOf(servers: readonly string[]): string[] {
  return servers.map((server) => `distrilocks://${urlHost(server)}`);
}

function toJson(value: ClientConfig | Topology): string {
  return `${JSON.stringify(value, null, 2)}\n`;
}
