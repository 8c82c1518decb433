// Where the nodes are, and who the client is: arguments, else the environment, else the folder that pods have.

import { X509Certificate } from "node:crypto";
import { existsSync, readFileSync, statSync } from "node:fs";
import { join, resolve } from "node:path";
import { createSecureContext, type SecureContext } from "node:tls";
import { Invalid } from "./errors.js";

const POD_FOLDER = "/var/run/dynamo";

/** A name that may stand for many nodes. */
export interface Place {
  readonly host: string;
  readonly port: number;
}

export function hostAndPort(host: string, port: number): string {
  return host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
}

export function messageOf(error: unknown): string {
  return String((error as Error).message);
}

/** A folder of credentials, whose files may change at any time. */
export class Credentials {
  readonly #folder: string;
  #last: { files: string; context: SecureContext } | undefined;

  constructor(folder: string) {
    this.#folder = resolve(folder);
  }

  /** What a connection is made with: the same object for as long as the files stay the same. */
  context(): SecureContext {
    const [ca = "", cert = "", key = ""] = ["ca.crt", "tls.crt", "tls.key"].map((name) => this.#text(name));
    const files = [ca, cert, key].join();
    if (this.#last?.files === files) return this.#last.context;
    if (!ca) throw new Invalid(`${this.#path("ca.crt")} is missing: the certificate of who signs for the nodes`);
    if (!cert !== !key) throw new Invalid(`${this.#folder} must have both tls.crt and tls.key, or neither`);
    try {
      // TLS would pass over a file without a certificate, and trust nobody.
      new X509Certificate(ca);
      this.#last = { files, context: createSecureContext(cert ? { ca, cert, key } : { ca }) };
      return this.#last.context;
    } catch (error) {
      throw new Invalid(`the certificates in ${this.#folder} cannot be used: ${messageOf(error)}`);
    }
  }

  /** Empty if there is none. Kubernetes exchanges it every hour or so. */
  token(): string {
    const token = this.#text("token");
    // gRPC would show it in its error.
    if (/[^!-~]/.test(token)) {
      throw new Invalid(`${this.#path("token")} is no token: one has no spaces and no special characters`);
    }
    return token;
  }

  endpoint(): string {
    return this.#text("endpoint").replaceAll(/\s+/g, ",");
  }

  #path(name: string): string {
    return join(this.#folder, name);
  }

  /** The text of a file, however an editor or a shell has saved it; empty if there is none. */
  #text(name: string): string {
    const path = this.#path(name);
    try {
      if (!statSync(path, { throwIfNoEntry: false })) return "";
      const bytes = readFileSync(path);
      if (bytes[0] === 0xfe) bytes.swap16();
      return bytes.toString(bytes[0] === 0xff ? "utf16le" : "utf8").trim();
    } catch (error) {
      throw new Invalid(`cannot read ${path}: ${messageOf(error)}`);
    }
  }
}

/** Without credentials the client speaks plaintext. */
export function find(endpoint?: string, folder?: string): [Place[], Credentials | undefined] {
  const named = folder || process.env.DYNAMO_CREDENTIALS || (existsSync(POD_FOLDER) && POD_FOLDER);
  const credentials = named ? new Credentials(named) : undefined;
  const list = endpoint || process.env.DYNAMO_ENDPOINT || credentials?.endpoint() || "";
  const parts = [...new Set(list.split(",").map((part) => part.trim()))].filter(Boolean);
  if (parts.length === 0) {
    throw new Invalid(
      'where are the nodes? Pass endpoint: "HOST:PORT", or set DYNAMO_ENDPOINT. ' +
        "`dynamo-local --temporary -- COMMAND` starts nodes on this machine, and sets it",
    );
  }
  const schemes = [...new Set(parts.flatMap((part) => /^(\w+):\/\//.exec(part)?.[1]?.toLowerCase() ?? []))];
  const scheme = schemes.join(" and ");
  if (!["", "http", "https"].includes(scheme)) {
    throw new Invalid(`endpoint "${list}" begins with ${scheme}; it must be either http or https`);
  }
  if (scheme === "https" && !credentials) {
    throw new Invalid("https:// needs credentials: a folder with the cluster's ca.crt");
  }
  return [parts.map(place), scheme === "http" ? undefined : credentials];
}

function place(text: string): Place {
  const [, ipv6, name, port] = /^(?:\w+:\/\/)?(?:\[([\w:.%-]+)\]|([\w.-]+)):(\d+)\/?$/.exec(text) ?? [];
  const host = ipv6 ?? name;
  if (!host || Number(port) < 1 || Number(port) > 65535) {
    throw new Invalid(`endpoint "${text}" is not HOST:PORT, as in 127.0.0.1:7700 or [::1]:7700`);
  }
  return { host, port: Number(port) };
}
