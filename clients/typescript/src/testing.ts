// A local cluster for tests, independent of the test framework.

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { EventEmitter, once } from "node:events";
import type { Socket } from "node:net";
import { Client } from "./client.js";
import { clearTimeout, setTimeout } from "./clock.js";
import type { ClientOptions } from "./types.js";

/** Commands usually take about a second, but much longer on a busy machine. */
const COMMAND_TIMEOUT_MS = 60_000;
/** The maximum number of characters of the nodes' log in an error message. */
const LOG_MAX = 8192;
const ENDED = "dynamo-local has ended";
/** When this process exits for any reason, the pipe closes and the script sends `quit` to dynamo-local. */
const SCRIPT = `{ cat; echo quit; } | { "$@"; echo ${ENDED}; }`;

export interface RingOptions {
  /** Default: 1. */
  nodes?: number | undefined;
  /** The number of ring partitions, a power of two. Fewer partitions make key listings faster. Default: 256. */
  partitions?: number | undefined;
  tls?: boolean | undefined;
}

/**
 * A cluster run by `dynamo-local`, which is taken from `DYNAMO_LOCAL` or `PATH`. It stops when this process exits, and
 * does not keep the process running. The `nodes` arguments are selectors such as `node-1`, `zone-a` or `all`.
 */
export class Ring implements AsyncDisposable {
  readonly #process: ChildProcessWithoutNullStreams;
  readonly #events = new EventEmitter();
  readonly #clients: Client[] = [];
  #lastCommand: Promise<unknown> = Promise.resolve();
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
      this.#events.emit("change");
    };
    stdout.on("data", (text) => {
      this.#output += text;
      if (this.#output.includes(ENDED)) stdin.end();
      this.#events.emit("change");
    });
    stderr.on("data", (text) => {
      this.#log = (this.#log + text).slice(-LOG_MAX);
    });
    stdin.on("error", () => {});
    this.#process.on("close", end).on("error", end).unref();
    for (const pipe of [stdin, stdout, stderr]) (pipe as Socket).unref();
  }

  /** Starts a cluster, which takes about a second. */
  static async start({ nodes = 1, partitions, tls = false }: RingOptions = {}): Promise<Ring> {
    const options = ["--temporary", "--nodes", String(nodes), "--log-level", "error", ...(tls ? ["--tls"] : [])];
    if (partitions !== undefined) options.push("--partitions", String(partitions));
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

  /** The value for `DYNAMO_ENDPOINT`. */
  get endpoint(): string {
    return this.#endpoint;
  }

  /** The value for `DYNAMO_CREDENTIALS`, if the cluster uses TLS. */
  get credentials(): string | undefined {
    return this.#credentials;
  }

  /** Returns a client, by default for a new bucket. `stop` closes the client. */
  client(options: Omit<ClientOptions, "endpoint" | "credentials"> = {}): Client {
    const bucket = options.bucket ?? `test-${randomBytes(6).toString("hex")}`;
    // The explicit scheme prevents the use of credentials from the environment.
    const endpoint = `${this.#credentials ? "https" : "http"}://${this.#endpoint}`;
    const client = new Client({ ...options, bucket, endpoint, credentials: this.#credentials });
    this.#clients.push(client);
    return client;
  }

  /** Kills nodes, to simulate a crash. */
  kill(nodes = "all"): Promise<void> {
    return this.#send(`kill ${nodes}`, `killed ${nodes}`);
  }

  /** Stops nodes gracefully, as a rolling restart does. */
  shutDown(nodes = "all"): Promise<void> {
    return this.#send(`stop ${nodes}`, `stopped ${nodes}`);
  }

  /** Starts stopped nodes, and waits until they serve requests. */
  restart(nodes = "all"): Promise<void> {
    return this.#send(`start ${nodes}`, `${nodes} runs and serves`);
  }

  /** Freezes nodes and waits until they have stopped. Their connections stay open. */
  pause(nodes = "all"): Promise<void> {
    return this.#send(`pause ${nodes}`, `paused ${nodes}`);
  }

  resume(nodes = "all"): Promise<void> {
    return this.#send(`resume ${nodes}`, `resumed ${nodes}`);
  }

  /** Stops all nodes and deletes their data. */
  async stop(): Promise<void> {
    await Promise.all(this.#clients.map((client) => client.close()));
    this.#process.stdin.end();
    await this.#until("stop", () => this.#ended);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  /** Runs commands one at a time, so that each waits for its own confirmation. */
  #send(command: string, confirmation: string): Promise<void> {
    const result = this.#lastCommand.then(async () => {
      this.#output = "";
      this.#process.stdin.write(`${command}\n`);
      await this.#until(command, () => this.#output.includes(`${confirmation}\n`));
    });
    this.#lastCommand = result.catch(() => {});
    return result;
  }

  async #until<T>(action: string, condition: () => T | false | undefined): Promise<T> {
    const timeout = new AbortController();
    // The timer also keeps the process running.
    const timer = setTimeout(() => timeout.abort(), COMMAND_TIMEOUT_MS);
    try {
      for (;;) {
        const result = condition();
        if (result) return result;
        if (this.#ended || timeout.signal.aborted) {
          throw new Error(`dynamo-local (from PATH or DYNAMO_LOCAL) did not ${action}:\n${this.#output}${this.#log}`);
        }
        await once(this.#events, "change", { signal: timeout.signal }).catch(() => {});
      }
    } finally {
      clearTimeout(timer);
    }
  }
}
