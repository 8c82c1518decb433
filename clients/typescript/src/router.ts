// Keeps the ring current, and opens streams to the primaries of the keys in use. See clients/conformance/routing.md.

import type { RoutingConfig } from "./config.js";
import { Failure } from "./failure.js";
import { FlushScheduler } from "./flush-scheduler.js";
import { HedgeBudget, HedgeDelay } from "./hedging.js";
import { KeyValue } from "./kv_pb.js";
import { type Identity, Member } from "./member.js";
import type { Node, Nodes } from "./nodes.js";
import { partitionOf, type Ring, ringOf } from "./ring.js";

const REFRESH_MS = 30_000;
const REFRESH_IF_SUSPECT_MS = 1000;
/** A pending GetRing keeps the process running, so it is cancelled when the client has been idle for this long. */
const IDLE_MS = 2000;
/** How long calls avoid Overwrite and GetAndTouch after a node did not implement one. */
const OLDER_NODES_MS = 60_000;

export class Router {
  readonly hedgeBudget = new HedgeBudget();
  readonly getDelay = new HedgeDelay();
  readonly otherDelay = new HedgeDelay();
  readonly #scheduler = new FlushScheduler();
  #ring: Ring | undefined;
  #members: Member[] = [];
  /** The primaries of each partition. */
  #primaries: Member[][] = [];
  #identity: Identity = { tls: undefined, authorization: undefined };
  #requestedAt = -Infinity;
  #isSuspect = false;
  #refresh: { readonly abort: AbortController; readonly idleTimer: NodeJS.Timeout } | undefined;
  #olderNodesUntil = 0;

  constructor(
    private readonly nodes: Nodes,
    readonly config: RoutingConfig,
    readonly priority: Record<string, string>,
  ) {}

  /** Returns the key's primaries, or none without a ring. Starts a refresh of the ring and missing streams. */
  route(bucket: string, key: Uint8Array, authorization: string | undefined, timeoutMs: number): readonly Member[] {
    if (!this.config.routing) return [];
    const { tls } = this.nodes;
    if (tls !== this.#identity.tls || authorization !== this.#identity.authorization) {
      this.#identity = { tls, authorization };
      for (const member of this.#members) member.disconnect();
    }
    if (this.#refresh) this.#refresh.idleTimer.refresh();
    else if (performance.now() - this.#requestedAt >= (this.#isSuspect ? REFRESH_IF_SUSPECT_MS : REFRESH_MS)) {
      const node = this.nodes.chooseForRing();
      if (node) void this.#requestRing(node, timeoutMs);
    }
    if (!this.#ring) return [];
    const primaries = this.#primariesOf(bucket, key);
    for (const member of primaries) member.connect(this.#ring, this.#identity, this.priority, timeoutMs);
    return primaries;
  }

  /** Records the ring epoch of a response. */
  onEpoch(epoch: bigint): void {
    if (this.#ring && epoch > this.#ring.epoch) this.#isSuspect = true;
  }

  /** Gives up the streams and channels that are silent, because a NAT gateway may have forgotten them all. */
  disconnectSilent(since: number): void {
    for (const member of this.#members) if (member.isReady && member.stream?.isSilentSince(since)) member.disconnect();
    this.nodes.disconnectSilent(since);
  }

  onUnimplemented(): void {
    this.#olderNodesUntil = performance.now() + OLDER_NODES_MS;
  }

  /** Whether a request for this key would probably go to a node without Overwrite and GetAndTouch. */
  expectsOlderNode(bucket: string, key: Uint8Array): boolean {
    return performance.now() < this.#olderNodesUntil && !this.#primariesOf(bucket, key).some((one) => one.isReady);
  }

  /** Half-closes all streams. Requests in flight complete. */
  close(): void {
    this.#refresh?.abort.abort();
    this.#adopt(undefined);
  }

  #primariesOf(bucket: string, key: Uint8Array): readonly Member[] {
    return (this.#ring && this.#primaries[partitionOf(bucket, key, this.#primaries.length)]) ?? [];
  }

  async #requestRing(node: Node, timeoutMs: number): Promise<void> {
    const abort = new AbortController();
    const idleTimer = setTimeout(() => abort.abort(), IDLE_MS).unref();
    this.#refresh = { abort, idleTimer };
    this.#requestedAt = performance.now();
    this.#isSuspect = false;
    const { authorization } = this.#identity;
    const call = { headers: authorization ? { authorization } : {}, timeoutMs, signal: abort.signal };
    const reply = await this.nodes.channel(node).unary(KeyValue.method.getRing, { withPrimaries: true }, call);
    clearTimeout(idleTimer);
    this.#refresh = undefined;
    if (abort.signal.aborted || (reply instanceof Failure && reply.isRetryable)) this.#isSuspect = true;
    else this.#adopt(reply instanceof Failure ? undefined : ringOf(reply));
  }

  #adopt(ring: Ring | undefined): void {
    const isSameCluster = ring?.cluster === this.#ring?.cluster;
    if (isSameCluster && ring && this.#ring && ring.epoch < this.#ring.epoch) return;
    const previous = this.#members;
    const onSuspicion = () => {
      this.#isSuspect = true;
    };
    const members = (ring?.members ?? []).map(({ memberId, clientAddress, zone }) => {
      const known = isSameCluster && previous.find(({ id, address }) => id === memberId && address === clientAddress);
      return Object.assign(known || new Member(memberId, clientAddress, this.#scheduler, onSuspicion), { zone });
    });
    for (const member of previous) if (!members.includes(member)) member.disconnect();
    this.#ring = ring;
    this.#members = members;
    this.#primaries = ring?.partitions.map((indexes) => indexes.flatMap((index) => members[index] ?? [])) ?? [];
  }
}
