// Node discovery and load balancing: one channel per address, round robin, and ejection of unresponsive nodes.

import dns from "node:dns/promises";
import type { SecureContext } from "node:tls";
import { wait } from "./abort.js";
import { Channel } from "./channel.js";
import { clock } from "./clock.js";
import { type Credentials, type Endpoint, hostAndPort, messageOf } from "./config.js";

/** The interval between refreshes of DNS names and certificates. Only calls trigger one, so an idle client is quiet. */
const REFRESH_MS = 10_000;
const REFRESH_AFTER_FAILURE_MS = 1000;
/** Once the addresses are this old, as after an idle period, calls wait briefly for the refresh. */
const STALE_MS = 15_000;
const STALE_WAIT_MS = 200;
/** The minimum interval between new connections to an endpoint that leads to another cluster. */
const FOREIGN_MS = 250;
/** The ejection time of an unresponsive node doubles from the minimum to the maximum. */
const EJECTION_MIN_MS = 1000;
const EJECTION_MAX_MS = 8000;
/** Consecutive timeouts after which the connection is replaced, because its peer may no longer exist. */
const TIMEOUTS_MAX = 2;

export class Node {
  channel: Channel | undefined;
  ejectedAt = -Infinity;
  ejectedUntil = 0;
  /** The duration of the last ejection; 0 if the node has responded since. */
  ejectionMs = 0;
  timeouts = 0;

  constructor(
    readonly endpoint: Endpoint,
    readonly address: string,
    /** Whether the node is a member that replaces the endpoints. See `Router.fallbackNodes`. */
    readonly isMember = false,
  ) {}

  toString(): string {
    return hostAndPort(this.address, this.endpoint.port);
  }
}

export class Nodes {
  #nodes: Node[] = [];
  #tls: SecureContext | undefined;
  // Random, so that clients do not all start at the same node.
  #cursor = Math.floor(Math.random() * 65536);
  #ringCursor = this.#cursor;
  #refreshedAt = -Infinity;
  #deniedAt = -Infinity;
  #hasFailure = false;
  readonly #lookups = new Map<Endpoint, Promise<void>>();
  /** Set while calls must wait for the refresh of stale addresses. */
  staleRefresh: Promise<void> | undefined;
  /** The message of the last failed DNS lookup. */
  lookupError = "the DNS lookup timed out";

  constructor(
    private readonly endpoints: Endpoint[],
    readonly credentials: Credentials | undefined,
  ) {
    this.#tls = credentials?.context();
  }

  /**
   * Returns the next node, preferring those that are not ejected and have the fewest attempts, if any is known. The
   * `fallbacks` compete with the endpoints.
   */
  choose(attempts: Map<Node, number>, fallbacks: readonly Node[] = []): Node | undefined {
    const now = clock.now();
    this.refreshIfDue();
    const nodes = [...this.#nodes, ...fallbacks];
    const start = this.#cursor++ % nodes.length;
    const ejectedMs = (node: Node) => Math.max(0, node.ejectedUntil - now);
    const [node] = [...nodes.slice(start), ...nodes.slice(0, start)].sort(
      (a, b) =>
        Math.sign(ejectedMs(a)) - Math.sign(ejectedMs(b)) ||
        (attempts.get(a) ?? 0) - (attempts.get(b) ?? 0) ||
        ejectedMs(a) - ejectedMs(b),
    );
    // One request probes an ejected node; other requests avoid the node until it responds.
    if (node?.ejectionMs) node.ejectedUntil = Math.max(node.ejectedUntil, now + EJECTION_MIN_MS);
    return node;
  }

  /** Returns the next node to request the ring from. Does not affect `choose`. */
  chooseForRing(): Node | undefined {
    const responsive = this.#nodes.filter((node) => node.ejectionMs === 0);
    const nodes = responsive.length > 0 ? responsive : this.#nodes;
    return nodes[this.#ringCursor++ % nodes.length];
  }

  /** The TLS context as of the last refresh. */
  get tls(): SecureContext | undefined {
    return this.#tls;
  }

  get all(): readonly Node[] {
    return this.#nodes;
  }

  /** Resolves when the next DNS lookup finishes; never, if none is in progress. */
  get nextLookup(): Promise<void> {
    return Promise.race(this.#lookups.values());
  }

  channel(node: Node): Channel {
    if (!node.channel || node.channel.isClosed) node.channel = new Channel(node.endpoint, node.address, this.#tls);
    return node.channel;
  }

  onResponse(node: Node): void {
    node.ejectedUntil = node.ejectionMs = node.timeouts = 0;
    if (node.channel) node.channel.respondedAt = clock.now();
  }

  /**
   * Ejects a node that did not respond to an attempt that began at `startedAt`.
   *
   * A NAT gateway drops all idle connections together, and trying them in turn would outlast the call. So if a channel
   * that used to work times out, or fails a retry, all channels without a response since `startedAt` are replaced.
   */
  eject(node: Node, startedAt: number, isTimeout: boolean, isRetry = false): void {
    if ((isTimeout || isRetry) && node.channel?.isSilentSince(startedAt)) this.disconnectSilent(startedAt);
    // Concurrent attempts count as one failure.
    if (startedAt < node.ejectedAt) return;
    this.#hasFailure = true;
    node.ejectionMs = Math.min(Math.max(EJECTION_MIN_MS, node.ejectionMs * 2), EJECTION_MAX_MS);
    node.ejectedAt = clock.now();
    node.ejectedUntil = node.ejectedAt + node.ejectionMs;
    node.timeouts = isTimeout ? (node.timeouts + 1) % TIMEOUTS_MAX : 0;
    if (isTimeout && node.timeouts === 0) node.channel?.close();
  }

  /** Ejects a node of another cluster, and replaces its connection, which a load balancer may send elsewhere. */
  ejectForeign(node: Node): void {
    const now = clock.now();
    this.#hasFailure = true;
    if (now - node.ejectedAt < FOREIGN_MS) return;
    [node.ejectedAt, node.ejectionMs, node.ejectedUntil] = [now, EJECTION_MIN_MS, now + EJECTION_MIN_MS];
    node.channel?.close();
  }

  /** Closes the channels that used to work, but have delivered no response after `since`. */
  disconnectSilent(since: number): void {
    for (const { channel } of this.#nodes) if (channel?.isSilentSince(since)) channel.close();
  }

  disconnect(): void {
    for (const node of this.#nodes) node.channel?.close();
  }

  /** Reloads the certificates and starts DNS lookups, unless that was done recently. */
  refreshIfDue(): void {
    const now = clock.now();
    if (now - this.#refreshedAt < (this.#hasFailure ? REFRESH_AFTER_FAILURE_MS : REFRESH_MS)) return;
    const isStale = this.#nodes.length > 0 && now - this.#refreshedAt > STALE_MS;
    this.#refreshedAt = now;
    this.#hasFailure = false;
    this.#reloadCertificates();
    // Names are resolved independently, so that a slow lookup delays no other.
    for (const endpoint of this.endpoints) {
      if (!this.#lookups.has(endpoint)) this.#lookups.set(endpoint, this.#resolve(endpoint));
    }
    if (!isStale) return;
    this.staleRefresh = wait(STALE_WAIT_MS, undefined, Promise.all(this.#lookups.values())).then(() => {
      this.staleRefresh = undefined;
    });
  }

  /**
   * Reads the certificates again and replaces all connections, unless the certificates are unchanged and an earlier
   * denial has done that recently. Returns false if the client has no credentials.
   */
  recoverFromDenial(): boolean {
    if (!this.credentials) return false;
    this.#reloadCertificates();
    if (clock.now() - this.#deniedAt >= REFRESH_MS) {
      this.#deniedAt = clock.now();
      this.disconnect();
    }
    return true;
  }

  #reloadCertificates(): void {
    try {
      const tls = this.credentials?.context();
      if (tls !== this.#tls) this.disconnect();
      this.#tls = tls;
    } catch {
      // The files are being rotated. The old certificates stay valid for a while.
    }
  }

  /** Updates the addresses of an endpoint. A failed lookup keeps the previous addresses. */
  async #resolve(endpoint: Endpoint): Promise<void> {
    try {
      const addresses = new Set((await dns.lookup(endpoint.host, { all: true })).map((entry) => entry.address));
      this.#nodes = this.#nodes.filter((node) => {
        const isCurrent = node.endpoint !== endpoint || addresses.delete(node.address);
        if (!isCurrent) node.channel?.close();
        return isCurrent;
      });
      for (const address of addresses) this.#nodes.push(new Node(endpoint, address));
    } catch (error) {
      this.lookupError = `cannot resolve ${endpoint.host}: ${messageOf(error)}`;
      this.#hasFailure = true;
    }
    this.#lookups.delete(endpoint);
  }
}
