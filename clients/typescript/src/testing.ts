// A real cluster on this machine, for tests of any framework.

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { EventEmitter, once } from "node:events";
import type { Socket } from "node:net";
import { Client } from "./client.js";
import type { Options } from "./types.js";

/** A busy machine needs longer than the usual second. */
const PATIENCE_MS = 60_000;
/** Characters of the nodes' messages that an error shows. */
const LOG_MAX = 8192;
const ENDED = "dynamo-local has ended";
/** However this process ends, its end of the pipe closes, and the nodes are told to stop. */
const SCRIPT = `{ cat; echo quit; } | { "$@"; echo ${ENDED}; }`;

export interface RingOptions {
  /** 1 if not given. */
  nodes?: number | undefined;
  tls?: boolean | undefined;
}

/**
 * Nodes that `dynamo-local` runs. It is looked for in `PATH`, or is what `DYNAMO_LOCAL` names. They end with this
 * process at the latest, and do not keep it running. `nodes`, below, is such as `node-1`, `zone-a` or `all`.
 */
export class Ring implements AsyncDisposable {
  readonly #process: ChildProcessWithoutNullStreams;
  readonly #events = new EventEmitter();
  readonly #clients: Client[] = [];
  #output = "";
  #log = "";
  #ended = false;
  #endpoint = "";
  #credentials: string | undefined;

  private constructor(command: string[]) {
    this.#process = spawn("sh", ["-c", SCRIPT, "sh", ...command], { detached: true });
    const { stdin, stdout, stderr } = this.#process;
    const end = () => {
      this.#ended = true;
      this.#events.emit("news");
    };
    stdout.on("data", (text) => {
      this.#output += text;
      if (this.#output.includes(ENDED)) stdin.end();
      this.#events.emit("news");
    });
    stderr.on("data", (text) => {
      this.#log = (this.#log + text).slice(-LOG_MAX);
    });
    stdin.on("error", () => {});
    this.#process.on("close", end).on("error", end).unref();
    for (const pipe of [stdin, stdout, stderr]) (pipe as Socket).unref();
  }

  /** Takes about a second. */
  static async start({ nodes = 1, tls = false }: RingOptions = {}): Promise<Ring> {
    const options = ["--temporary", "--nodes", String(nodes), "--log-level", "error", ...(tls ? ["--tls"] : [])];
    const ring = new Ring([process.env.DYNAMO_LOCAL || "dynamo-local", ...options]);
    const exported = (name: string) => new RegExp(`export ${name}=(\\S+)\\s`).exec(ring.#output)?.[1];
    try {
      ring.#endpoint = await ring.#until("start", () => exported("DYNAMO_ENDPOINT"));
      if (tls) ring.#credentials = await ring.#until("start", () => exported("DYNAMO_CREDENTIALS"));
    } catch (error) {
      ring.#process.stdin.end();
      throw error;
    }
    return ring;
  }

  /** What `DYNAMO_ENDPOINT` is for. */
  get endpoint(): string {
    return this.#endpoint;
  }

  /** With `tls`: what `DYNAMO_CREDENTIALS` is for. */
  get credentials(): string | undefined {
    return this.#credentials;
  }

  /** A client, in a bucket of its own unless you name one. It is closed with the ring. */
  client(options: Options = {}): Client {
    const bucket = options.bucket ?? `test-${randomBytes(6).toString("hex")}`;
    // With the scheme, credentials of the environment are not taken for those of this ring.
    const endpoint = `${this.#credentials ? "https" : "http"}://${this.#endpoint}`;
    const client = new Client({ ...options, bucket, endpoint, credentials: this.#credentials });
    this.#clients.push(client);
    return client;
  }

  /** Ends nodes as a crash would. */
  kill(nodes = "all"): Promise<void> {
    return this.#tell(`kill ${nodes}`, "killed");
  }

  /** Starts what does not run, and waits until it serves. */
  restart(nodes = "all"): Promise<void> {
    return this.#tell(`start ${nodes}`, `${nodes} runs and serves`);
  }

  /** Freezes nodes: they are there, but answer nothing. */
  pause(nodes = "all"): Promise<void> {
    return this.#tell(`pause ${nodes}`, "paused");
  }

  resume(nodes = "all"): Promise<void> {
    return this.#tell(`resume ${nodes}`, "resumed");
  }

  /** Ends all nodes. Their data are gone. */
  async stop(): Promise<void> {
    await Promise.all(this.#clients.map((client) => client.close()));
    this.#process.stdin.end();
    await this.#until("stop", () => this.#ended);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  async #tell(command: string, answer: string): Promise<void> {
    this.#output = "";
    this.#process.stdin.write(`${command}\n`);
    await this.#until(command, () => this.#output.includes(answer));
  }

  async #until<T>(what: string, condition: () => T | false | undefined): Promise<T> {
    const late = new AbortController();
    // It also keeps the process running meanwhile.
    const timer = setTimeout(() => late.abort(), PATIENCE_MS);
    try {
      for (;;) {
        const result = condition();
        if (result) return result;
        if (this.#ended || late.signal.aborted) {
          throw new Error(`dynamo-local (from PATH or DYNAMO_LOCAL) did not ${what}:\n${this.#output}${this.#log}`);
        }
        await once(this.#events, "news", { signal: late.signal }).catch(() => {});
      }
    } finally {
      clearTimeout(timer);
    }
  }
}
