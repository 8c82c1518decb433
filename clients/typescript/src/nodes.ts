// The nodes that a client knows: one channel for each, and which one is asked next.

import dns from "node:dns/promises";
import type { SecureContext } from "node:tls";
import { Channel } from "./channel.js";
import { type Credentials, hostAndPort, messageOf, type Place } from "./config.js";

/**
 * Between two looks at names and certificates; sooner after a failure. Only calls look, so an idle client is at rest.
 */
const LOOK_MS = 10_000;
const LOOK_SOONER_MS = 1000;
/** How long a node that does not answer is put aside: doubling from the first to the second. */
const ASIDE_MIN_MS = 1000;
const ASIDE_MAX_MS = 8000;
/** Who is silent so often in a row gets a new connection: the old one may lead to a machine that is gone. */
const SILENT_MAX = 2;

export class Node {
  channel: Channel | undefined;
  asideSince = 0;
  asideUntil = 0;
  /** How long it was last put aside; 0 if it has answered since. */
  asideMs = 0;
  silences = 0;

  constructor(
    readonly place: Place,
    readonly address: string,
  ) {}

  toString(): string {
    return hostAndPort(this.address, this.place.port);
  }
}

export class Nodes {
  #nodes: Node[] = [];
  #tls: SecureContext | undefined;
  // So that many clients do not begin at the same node.
  #turn = Math.floor(Math.random() * 65536);
  #looked = -Infinity;
  #doubted = false;
  readonly #looking = new Map<Place, Promise<void>>();
  /** Why a name could not be looked up. */
  problem = "no name was looked up in time";

  constructor(
    private readonly places: Place[],
    readonly credentials: Credentials | undefined,
  ) {
    this.#tls = credentials?.context();
  }

  /** The next in turn that is not put aside, and was asked least. Undefined while no address is known. */
  choose(asked: Map<Node, number>): Node | undefined {
    const now = performance.now();
    if (now - this.#looked >= (this.#doubted ? LOOK_SOONER_MS : LOOK_MS)) this.#look(now);
    const turn = this.#turn++ % this.#nodes.length;
    const rest = (node: Node) => Math.max(0, node.asideUntil - now);
    const [node] = [...this.#nodes.slice(turn), ...this.#nodes.slice(0, turn)].sort(
      (a, b) =>
        Math.sign(rest(a)) - Math.sign(rest(b)) || (asked.get(a) ?? 0) - (asked.get(b) ?? 0) || rest(a) - rest(b),
    );
    // One request tries it; the others wait for what comes of that.
    if (node?.asideMs) node.asideUntil = Math.max(node.asideUntil, now + ASIDE_MIN_MS);
    return node;
  }

  get all(): readonly Node[] {
    return this.#nodes;
  }

  /** Resolves when the next name has been looked up; never if none is being. */
  get news(): Promise<void> {
    return Promise.race(this.#looking.values());
  }

  channel(node: Node): Channel {
    if (!node.channel || node.channel.closed) node.channel = new Channel(node.place, node.address, this.#tls);
    return node.channel;
  }

  answered(node: Node): void {
    node.asideUntil = node.asideMs = node.silences = 0;
  }

  /** It did not answer to an attempt that began then. */
  putAside(node: Node, began: number, silent: boolean): void {
    // One of many that were on their way at the same time.
    if (began < node.asideSince) return;
    this.#doubted = true;
    node.asideMs = Math.min(Math.max(ASIDE_MIN_MS, node.asideMs * 2), ASIDE_MAX_MS);
    node.asideSince = performance.now();
    node.asideUntil = node.asideSince + node.asideMs;
    node.silences = silent ? (node.silences + 1) % SILENT_MAX : 0;
    if (silent && node.silences === 0) node.channel?.close();
  }

  disconnect(): void {
    for (const node of this.#nodes) node.channel?.close();
  }

  #look(now: number): void {
    this.#looked = now;
    this.#doubted = false;
    try {
      const tls = this.credentials?.context();
      if (tls !== this.#tls) this.disconnect();
      this.#tls = tls;
    } catch {
      // Somebody is exchanging the files; the old ones are good for a while.
    }
    // Each name by itself, so that a slow one holds up no other.
    for (const place of this.places) {
      if (!this.#looking.has(place)) this.#looking.set(place, this.#lookUp(place));
    }
  }

  /** The nodes of a name that cannot be looked up now stay. */
  async #lookUp(place: Place): Promise<void> {
    try {
      const addresses = new Set((await dns.lookup(place.host, { all: true })).map((one) => one.address));
      this.#nodes = this.#nodes.filter((node) => {
        const stays = node.place !== place || addresses.delete(node.address);
        if (!stays) node.channel?.close();
        return stays;
      });
      for (const address of addresses) this.#nodes.push(new Node(place, address));
    } catch (error) {
      this.problem = `cannot find ${place.host}: ${messageOf(error)}`;
      this.#doubted = true;
    }
    this.#looking.delete(place);
  }
}
