/**
 * Generates test CAs and server certificates with openssl.
 *
 * @module
 */
import { isIP } from "node:net";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "./daemon.ts";

/** PEM file paths for a CA and a server certificate that it signed. */
export interface Certificates {
  readonly ca: string;
  readonly cert: string;
  readonly key: string;
}

const NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];
const NAMES = "subjectAltName=DNS:localhost,IP:127.0.0.1";
const DAYS = ["-days", "2"];

/** Whether openssl is installed. Prints a notice if not. */
export function hasOpenssl(): boolean {
  try {
    return run("version").success;
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
    console.warn("skipped: TLS tests: openssl is not installed");
    return false;
  }
}

/** Starts a TLS daemon on a new directory. `ca` is the CA certificate in PEM. */
export async function startTlsDaemon(
  flags: readonly string[] = [],
): Promise<DaemonProcess & { readonly ca: string }> {
  await using started = new AsyncDisposableStack();
  const { path } = started.use(temporaryDirectory());
  const { ca, cert, key } = makeCertificates(path, "right");
  const all = ["--tls-cert", cert, "--tls-key", key, ...flags];
  const daemon = started.use(
    await startDaemonProcess({ flags: all, permissions: [`--allow-read=${path}`] }),
  );
  const resources = started.move();
  return Object.assign(daemon, {
    url: `distrilocks://localhost:${daemon.tcpPort}`,
    ca: Deno.readTextFileSync(ca),
    [Symbol.asyncDispose]: () => resources.disposeAsync(),
  });
}

/**
 * Creates a CA and a certificate for `localhost`, 127.0.0.1 and `addresses`, in files prefixed with `name`.
 * If `addresses` are host names, the certificate is valid only for them.
 */
export function makeCertificates(
  folder: string,
  name: string,
  days = 2,
  addresses: readonly string[] = [],
): Certificates {
  const path = (ending: string) => `${folder}/${name}${ending}`;
  const [ca, cert, key] = [path("-ca.pem"), path("-cert.pem"), path("-key.pem")];
  const [caKey, request, extensions] = [path("-ca-key.pem"), path(".csr"), path(".ext")];
  const names = addresses.every((address) => isIP(address))
    ? [NAMES, ...addresses].join(",IP:")
    : `subjectAltName=DNS:${addresses.join(",DNS:")}`;
  Deno.writeTextFileSync(extensions, `${names}\nbasicConstraints=CA:FALSE\n`);
  run("req", "-x509", ...NEW_KEY, "-keyout", caKey, "-out", ca, ...DAYS, "-subj", `/CN=${name} authority`);
  run("req", ...NEW_KEY, "-keyout", key, "-out", request, "-subj", `/CN=${name}`);
  const signed = ["-CA", ca, "-CAkey", caKey, "-CAcreateserial", "-extfile", extensions];
  run("x509", "-req", "-in", request, ...signed, "-days", `${days}`, "-out", cert);
  return { ca, cert, key };
}

/**
 * Returns forged PEM certificates for the server's key, whose issuer matches the CA in name only. `node:tls`
 * in Deno 2.9.6 accepts all of them.
 */
export function forgeCertificates(folder: string, name: string, server: Certificates): string[] {
  const path = (ending: string) => `${folder}/forged${ending}`;
  const [ca, caKey, request] = [path("-ca.pem"), path("-ca-key.pem"), path(".csr")];
  run("req", "-x509", ...NEW_KEY, "-keyout", caKey, "-out", ca, ...DAYS, "-subj", `/CN=${name} authority`);
  run("req", "-new", "-key", server.key, "-out", request, "-subj", "/CN=localhost");
  const sign = (by: string, key: string, extensions?: string) => {
    if (extensions !== undefined) Deno.writeTextFileSync(path(".ext"), extensions);
    const more = extensions === undefined ? [] : ["-extfile", path(".ext")];
    const { stdout } = run("x509", "-req", "-in", request, "-CA", by, "-CAkey", key, ...DAYS, ...more);
    return new TextDecoder().decode(stdout);
  };
  const version1 = sign(ca, caKey);
  Deno.writeTextFileSync(path("-between.pem"), version1);
  return [
    version1,
    sign(path("-between.pem"), server.key, NAMES) + version1,
    // Contains a BOOLEAN that is not valid DER.
    sign(ca, caKey, `${NAMES}\n2.5.29.19=DER:30:03:01:01:01`),
  ];
}

/** Creates a self-signed CA certificate, as `openssl req -x509` does by default, and returns its path. */
export function selfSigned(folder: string, { key }: Certificates, extension = NAMES): string {
  const path = `${folder}/self-signed.pem`;
  run("req", "-x509", "-key", key, "-out", path, ...DAYS, "-subj", "/CN=localhost", "-addext", extension);
  return path;
}

function run(...args: string[]): Deno.CommandOutput {
  const output = new Deno.Command("openssl", { args, stdin: "null" }).outputSync();
  if (output.success) return output;
  throw new Error(`openssl ${args[0]}: ${new TextDecoder().decode(output.stderr)}`);
}
