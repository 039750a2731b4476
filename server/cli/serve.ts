/**
 * Entry points of `serve` and the other commands that open a store: logging, signals, systemd and startup
 * errors.
 *
 * Exit codes (sysexits.h): 0 after a regular stop, 64 for an invalid flag, 69 when the daemon cannot start,
 * 70 after an internal error, 75 when the daemon must be restarted.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import { parseTokenFloor } from "../../client/cli/backup.ts";
import { EXIT_CODES, ParsedArgs } from "../../client/cli/command.ts";
import { durationText } from "../../client/protocol/duration.ts";
import { printData, printMessage } from "../../client/cli/output.ts";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { maskCredentials } from "../../client/protocol/secrets.ts";
import { errnoName } from "../../ffi/errno.ts";
import { Libc, LibcUnavailableError, unixAddress } from "../../ffi/libc.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { LimitsError } from "../runtime/limits.ts";
import {
  BLOCKING_OUTPUT,
  createLog,
  LineWriter,
  type Log,
  type LogFields,
  type LogOptions,
} from "../runtime/log.ts";
import { checkDenoVersion, isSystemError, TlsFilesError } from "../runtime/system_error.ts";
import { type Config, managedCluster, peerAddressOf } from "../config/config.ts";
import { FileWatch } from "../config/file_watch.ts";
import { configOptions } from "../config/options.ts";
import { hasPostgresPassword } from "../config/postgres_url.ts";
import { Daemon, type DaemonOptions } from "../daemon.ts";
import { UnsupportedDirectoryError } from "../observe/checks/directory.ts";
import { openHistory } from "../history/open.ts";
import { createApp } from "../api/rest/routes.ts";
import { loadDatabase } from "../cluster/database.ts";
import { checkEtcdVersion, MemberDirectory } from "../cluster/managed/etcd_process.ts";
import { checkCaBundle, MemberError } from "../config/managed_cluster.ts";
import { Member, Peers } from "../cluster/managed/member.ts";
import { type Audit, AuditFile, auditInLog } from "../observe/audit.ts";
import { fetchSecretUrl, loadTracing, type Tracing } from "../observe/tracing.ts";
import { AccessKeysFileError } from "../auth/access_keys.ts";
import { KvFault } from "../store/kv/driver.ts";
import { EarlierFormatError, JournalError } from "../store/journal/format.ts";
import { DirectoryError } from "../store/directory/errors.ts";
import { processConfig, readEnvironment } from "./process_config.ts";

/** Exit code after an internal error. */
const EXIT_INTERNAL_ERROR = 70;
/** Exit code that makes systemd and container runtimes restart the daemon. */
const EXIT_RESTART = 75;

/**
 * Signals within this window count as one. Wrappers such as `deno task` and timeout(1) forward signals that
 * the daemon has already received through its process group.
 */
export const SAME_SIGNAL_MS = 500;

/** A changed credential file is loaded after one to two of these intervals. */
const CREDENTIALS_POLL_MS = 1_000;

/**
 * Runs `distrilock serve` until the daemon has stopped. Resolves to the exit code.
 *
 * @throws {UsageError} for an invalid configuration.
 */
export async function serve(
  argv: readonly string[],
  config: Config = processConfig(
    new ParsedArgs(argv, { name: "serve", operands: "", options: configOptions() }),
  ),
): Promise<number> {
  // Report a missing --peer-address before anything has started.
  if (config.etcd) peerAddressOf(config);
  const tracing = await loadTracing(config.metricClasses ?? []);
  // Install handlers before reporting readiness, because a script may send a signal immediately afterwards.
  const signals = listenToSignals();
  return await reportStartErrors(async () => {
    const libc = Libc.openIfAvailable(config.libc);
    const output = new LineWriter(2, libc ?? BLOCKING_OUTPUT, SYSTEM_CLOCK);
    const write = (line: string) => void output.write(line);
    const log = isInteractive(config)
      ? terminalLog(config, write)
      : createLog({ level: config.logLevel, write, clock: SYSTEM_CLOCK });
    const onBroken = (error: unknown) => {
      log.error("server.fatal_error", { error });
      Deno.exit(EXIT_INTERNAL_ERROR);
    };
    const warning = checkDenoVersion();
    if (warning) log.warn("server.old_runtime", { warning });
    warnOfExposedSecrets(argv, log);
    const member = await startMember(config, { libc, log, onBroken });
    const audit = openAudit(config, { log, write, libc });
    const watches = await watchCredentials(config);
    const database = await loadDatabase(config);
    const daemon = await Daemon.start(config, {
      createApp: tracing ? tracedApp(tracing) : createApp,
      ...database && { joinCluster: database.join },
      openHistory,
      log,
      audit,
      fetchWebhook: tracing && fetchSecretUrl,
      tracing,
      onBroken,
    });
    audit.record("server.start", { version: SOFTWARE_VERSION, pid: Deno.pid });
    const notify = systemdNotifier(libc, log);
    reloadOnChange(daemon, watches).catch(onBroken);
    member?.reportWhenServing(() => daemon.canServe).catch(onBroken);
    let stoppingMs: number | undefined;
    signals.reload = () => void daemon.reload();
    signals.stop = (signal) => {
      const now = SYSTEM_CLOCK.now();
      notify("STOPPING=1");
      log.info("server.signal", { signal });
      audit.record("server.signal", { signal });
      if (stoppingMs !== undefined) {
        // Only a second Ctrl-C asks to stop now. Some platforms repeat SIGTERM, and both a shell and its
        // terminal may send SIGHUP when they are closed.
        if (signal !== "SIGINT" || now < stoppingMs + SAME_SIGNAL_MS) return;
        Deno.exit(EXIT_CODES.ok);
      }
      stoppingMs = now;
      void daemon.drain();
    };
    // Resolves after a signal or an administrator's drain request.
    await daemon.stopped;
    await member?.stop();
    audit.record("server.stop", { pid: Deno.pid });
    await audit.close?.();
    return EXIT_CODES.ok;
  });
}

function warnOfExposedSecrets(argv: readonly string[], log: Log): void {
  if (argv.some((arg) => /^--api-key(=|$)/.test(arg))) {
    const warning =
      "Other users on this host can see --api-key in the process list. Use DISTRILOCK_API_KEY or --config.";
    log.warn("api_key.exposed", { warning });
  }
  if (argv.some(hasPostgresPassword)) {
    const warning = "Other users on this host can see the password of --postgres in the process list. " +
      "Use DISTRILOCK_POSTGRES or --postgres-password-file.";
    log.warn("postgres.password_exposed", { warning });
  }
}

/**
 * Runs `distrilock doctor`. Resolves to the exit code.
 *
 * @throws {UsageError} for an invalid configuration.
 */
export async function doctor(argv: readonly string[]): Promise<number> {
  return await reportStartErrors(async () => {
    const { runDoctor } = await import("./doctor.ts");
    const { text, exitCode } = await runDoctor(argv);
    await printData(text);
    return exitCode;
  });
}

/** Runs `distrilock repair`. Resolves to the exit code. */
export async function repair(args: ParsedArgs): Promise<number> {
  return await reportStartErrors(async () => {
    const { runRepair } = await import("./repair.ts");
    const config = processConfig(args);
    const cause = args.has("rolled-back") ? "rollback" : undefined;
    const tokensAbove = parseTokenFloor(args.text("tokens-above"));
    await printData(await runRepair(config, { cause, tokensAbove }));
    return EXIT_CODES.ok;
  });
}

/** Runs `distrilock cluster`. Resolves to the exit code. */
export async function cluster(args: ParsedArgs): Promise<number> {
  return await reportStartErrors(async () =>
    await (await import("./cluster.ts")).runCluster(args, readEnvironment)
  );
}

/** Returns a watch for each component of {@link Daemon.reloads} that reads files. */
async function watchCredentials({ tlsCert, tlsKey, accessKeys }: Config): Promise<Map<string, FileWatch>> {
  const watches = new Map<string, FileWatch>();
  for (const [part, inputs] of [["tls", [tlsCert, tlsKey]], ["access-keys", [accessKeys]]] as const) {
    const paths = inputs.filter((input) => typeof input === "string");
    if (paths.length > 0) watches.set(part, await FileWatch.open(paths));
  }
  return watches;
}

/** Reloads the components whose files change, until the daemon has stopped. */
async function reloadOnChange(daemon: Daemon, watches: ReadonlyMap<string, FileWatch>): Promise<void> {
  let isRunning = true;
  void daemon.stopped.then(() => isRunning = false);
  while (isRunning && watches.size > 0) {
    await sleep(CREDENTIALS_POLL_MS);
    for (const [part, watch] of watches) {
      if (await watch.poll() && isRunning) await daemon.reload(part);
    }
  }
}

/** Runs `start`, and turns a startup error into a message and exit code 69. */
async function reportStartErrors(start: () => Promise<number>): Promise<number> {
  try {
    return await start();
  } catch (error) {
    if (!isStartError(error)) throw error;
    printMessage(maskCredentials(error.message));
    return EXIT_CODES.unreachable;
  }
}

/**
 * Whether the environment caused an error: a port in use, a directory that cannot be created, a missing
 * library or permission.
 */
function isStartError(error: unknown): error is Error {
  const kinds = [
    LibcUnavailableError,
    DirectoryError,
    JournalError,
    EarlierFormatError,
    KvFault,
    LimitsError,
    MemberError,
    TlsFilesError,
    AccessKeysFileError,
    UnsupportedDirectoryError,
    Deno.errors.AddrInUse,
    Deno.errors.AddrNotAvailable,
    Deno.errors.NotCapable,
  ];
  const isUnsupportedRuntime = error instanceof Error && "code" in error && error.code === "UNSUPPORTED";
  return kinds.some((kind) => error instanceof kind) || isSystemError(error) || isUnsupportedRuntime;
}

/**
 * Replaceable signal handlers. Signals are delivered between event loop iterations, so none is missed as long
 * as the handlers are replaced in the same iteration in which startup completes.
 */
interface Signals {
  stop: (signal: Deno.Signal) => void;
  reload: () => void;
}

function listenToSignals(): Signals {
  // Until the daemon has started there is nothing to drain, so exit immediately.
  const signals: Signals = { stop: () => Deno.exit(EXIT_CODES.ok), reload() {} };
  for (const signal of ["SIGTERM", "SIGINT"] as const) {
    Deno.addSignalListener(signal, () => signals.stop(signal));
  }
  // On a terminal, SIGHUP means hangup instead of reload. Check now, because the check fails after a hangup.
  const isAtTerminal = Deno.stderr.isTerminal();
  Deno.addSignalListener("SIGHUP", () => isAtTerminal ? signals.stop("SIGHUP") : signals.reload());
  return signals;
}

/**
 * Sends READY=1 to systemd, then WATCHDOG=1 twice per watchdog interval, including during a drain. Returns a
 * function for further notifications. Sending through libc needs no subprocess, and no extra permission
 * beyond reading two environment variables.
 *
 * Sources: sd_notify(3), sd_watchdog_enabled(3).
 */
function systemdNotifier(calls: Pick<Libc, "sendDatagram"> | undefined, log: Log): (message: string) => void {
  const address = unixAddress(readEnvironment("NOTIFY_SOCKET") ?? "");
  if (address === undefined || !calls) return () => {};
  const notify = (message: string) => {
    const result = calls.sendDatagram(address, new TextEncoder().encode(message));
    if (result < 0) log.warn("systemd.failed", { message, fault: errnoName(-result) });
  };
  notify("READY=1");
  const micros = Number(readEnvironment("WATCHDOG_USEC") ?? NaN);
  if (micros > 0) setInterval(() => notify("WATCHDOG=1"), micros / 2_000);
  return notify;
}

/** Whether to log human-readable text instead of JSON. */
function isInteractive({ logLevel }: Config): boolean {
  return Deno.stderr.isTerminal() && logLevel !== "debug";
}

/** Creates a human-readable log that shows only the listen addresses, drain status, warnings and errors. */
function terminalLog(config: Config, writeLine: (line: string) => void): Log {
  const write = (text: string) => text && writeLine(`${text}\n`);
  return {
    debug() {},
    info: (event, fields = {}) => write(formatInfo(event, fields, config)),
    warn: (event, fields = {}) => write(`distrilock: warning: ${formatProblem(event, fields)}`),
    error: (event, fields = {}) => write(`distrilock: error: ${formatProblem(event, fields)}`),
  };
}

function formatInfo(event: string, fields: LogFields, { tlsCert }: Config): string {
  if (event === "server.draining" && fields.locks) {
    const timeout = durationText(Number(fields.drainTimeoutMs));
    const locks = fields.locks === 1 ? "1 lock is" : `${fields.locks} locks are`;
    return `Waiting up to ${timeout} until ${locks} released. Press Ctrl-C again to stop now.`;
  }
  if (event !== "server.ready") return "";
  const { tcp, http, directory, etcd, postgres } = fields;
  const secure = tlsCert === null ? "" : "s";
  const at = tcp === null ? `ws${secure}://${http}` : `distrilock${secure}://${tcp}`;
  const source = directory ?? (postgres ? `PostgreSQL (${postgres})` : `etcd (${etcd})`);
  const lines = [`Serving locks from ${source} at ${at}`];
  if (fields.reason) lines.push(`Not using lock files, because ${fields.reason}.`);
  if (http) {
    // Browsers cannot open a wildcard address, so show localhost.
    const address = String(http).replace(/^(0\.0\.0\.0|\[::\])/, "localhost");
    lines.push(`Web UI: http${secure}://${address}/`);
  }
  return [...lines, "Press Ctrl-C to stop."].join("\n");
}

function formatProblem(event: string, { check, text, advice, ...fields }: LogFields): string {
  const { warning, finding = warning } = fields;
  if (typeof finding === "string") return finding;
  if (typeof text === "string") return `${check}: ${text}${advice ? `; ${advice}` : ""}`;
  const pairs = Object.entries(fields).map(([name, value]) =>
    `${name}=${JSON.stringify(value instanceof Error ? value.message : value)}`
  );
  return [event, ...pairs].join(" ");
}

/** Wraps the HTTP application so that each request continues the trace in its headers. */
function tracedApp(tracing: Tracing): NonNullable<DaemonOptions["createApp"]> {
  return (parts) => {
    const app = createApp(parts);
    return { handle: (request) => tracing.continue(request.headers, () => app.handle(request)) };
  };
}

/** Opens the audit log. Without `--audit-log`, records go to the main log regardless of `--log-level`. */
function openAudit(
  config: Config,
  { log, write, libc }: Pick<LogOptions, "write"> & { readonly log: Log; readonly libc: Libc | undefined },
): Audit & { reopen?(): void; close?(): Promise<void> } {
  const clock = SYSTEM_CLOCK;
  if (config.auditLog === null) {
    return auditInLog(isInteractive(config) ? log : createLog({ level: "info", write, clock }));
  }
  const output = config.auditLog === "-" ? new LineWriter(1, libc ?? BLOCKING_OUTPUT, clock) : undefined;
  return new AuditFile({ path: config.auditLog, output, log, clock });
}

/** Starts the managed etcd member, if configured. Its files and connections stay open until process exit. */
async function startMember(
  config: Config,
  { libc, log, onBroken }: Pick<DaemonOptions, "log" | "onBroken"> & { readonly libc: Libc | undefined },
): Promise<Member | undefined> {
  const cluster = managedCluster(config);
  if (!cluster) return undefined;
  if (!libc) {
    throw new MemberError(
      "Option --etcd-managed requires Linux and --allow-ffi. Run etcd yourself and use --etcd.",
    );
  }
  await checkEtcdVersion();
  const { GrpcCalls, GrpcMembership } = await import("../store/etcd/grpc_calls.ts");
  const { clusterOptions } = await import("../cluster/etcd_client.ts");
  const options = clusterOptions(config, config.limits.storeCallMs, log);
  checkCaBundle(options.tls?.().ca);
  const [ours, ...others] = options.endpoints as [string, ...string[]];
  const own = new GrpcCalls({ ...options, endpoints: [ours] });
  const { recoverIfRequested } = await import("../cluster/managed/recovery.ts");
  const directory = new MemberDirectory(cluster, libc);
  const member = await Member.start(cluster, {
    directory,
    peers: new Peers(cluster),
    membership: new GrpcMembership({ ...options, endpoints: others }),
    ownMembership: new GrpcMembership(options),
    recover: () => recoverIfRequested(config, cluster, { directory, log }),
    async status() {
      const status = await own.status();
      return "hasLeader" in status ? status : undefined;
    },
    log,
    onBroken,
  });
  // Nothing that this process knows about the cluster is valid after a recovery.
  member.untilRecoveryRequested().then(async () => {
    log.warn("etcd.recovery_requested", { finding: "Exiting, so that the next start recovers the cluster." });
    await member.stop();
    Deno.exit(EXIT_RESTART);
  }).catch(onBroken);
  return member;
}
