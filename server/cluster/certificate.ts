/**
 * The certificate for connections between daemons. Each process creates its own and publishes it through
 * etcd, as Vault does, so that it needs neither a CA nor a name that matches the host.
 *
 * @module
 */
import "reflect-metadata/lite";
import { SubjectAlternativeNameExtension, X509CertificateGenerator } from "@peculiar/x509";
import { KeyObject } from "node:crypto";

const ALGORITHM = { name: "ECDSA", namedCurve: "P-256", hash: "SHA-256" };

/** Returns a self-signed certificate and its key as PEM, and the host name that it is valid for. */
export async function createPeerCertificate(): Promise<
  { certificate: string; key: string; hostname: string }
> {
  // Deno also trusts the public CAs, none of which may issue a certificate for this domain (RFC 6761).
  const hostname = `${crypto.randomUUID()}.invalid`;
  const keys = await crypto.subtle.generateKey(ALGORITHM, true, ["sign", "verify"]);
  const certificate = await X509CertificateGenerator.createSelfSigned({
    name: `CN=${hostname}`,
    // The key dies with the process, and a wrong clock must not split the cluster.
    notBefore: new Date("1971-01-01"),
    notAfter: new Date("9999-01-01"),
    signingAlgorithm: ALGORITHM,
    keys,
    extensions: [new SubjectAlternativeNameExtension([{ type: "dns", value: hostname }])],
  });
  const key = KeyObject.from(keys.privateKey).export({ type: "pkcs8", format: "pem" });
  return { certificate: certificate.toString("pem"), key: String(key), hostname };
}
