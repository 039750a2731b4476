/**
 * The certificate for connections between daemons. Each process creates its own and publishes it through
 * etcd, as Vault does, so that it needs neither a CA nor a name that matches the host.
 *
 * @module
 */
import { generateKeyPairSync } from "node:crypto";
import forge from "node-forge";

/** The tag of a DNS name among the subject's alternative names (RFC 5280 section 4.2.1.6). */
const DNS_NAME = 2;

/** Returns a self-signed certificate and its key as PEM, and the host name that it is valid for. */
export function createPeerCertificate(): { certificate: string; key: string; hostname: string } {
  // Deno also trusts the public CAs, none of which may issue a certificate for this domain (RFC 6761).
  const hostname = `${crypto.randomUUID()}.invalid`;
  const { publicKey, privateKey: key } = generateKeyPairSync("rsa", {
    modulusLength: 2_048,
    publicKeyEncoding: { type: "spki", format: "pem" },
    privateKeyEncoding: { type: "pkcs8", format: "pem" },
  });
  const certificate = forge.pki.createCertificate();
  certificate.publicKey = forge.pki.publicKeyFromPem(publicKey);
  certificate.serialNumber = "01";
  // The key dies with the process, and a wrong clock must not split the cluster.
  certificate.validity = { notBefore: new Date("1971-01-01"), notAfter: new Date("9999-01-01") };
  const name = [{ name: "commonName", value: hostname }];
  certificate.setSubject(name);
  certificate.setIssuer(name);
  certificate.setExtensions([{ name: "subjectAltName", altNames: [{ type: DNS_NAME, value: hostname }] }]);
  certificate.sign(forge.pki.privateKeyFromPem(key), forge.md.sha256.create());
  return { certificate: forge.pki.certificateToPem(certificate), key, hostname };
}
