// Keeps the ring current, and opens streams to the primaries of the keys in use. See clients/conformance/routing.md.

import { randomBytes } from "node:crypto";
import { Binding, IDLE_MS, warn } from "./binding.js";
import { clearTimeout, clock, setTimeout } from "./clock.js";
import type { RoutingConfig } from "./config.js";
import { Failure } from "./failure.js";
import { FlushScheduler } from "./flush-scheduler.js";
import { HedgeBudget, HedgeDelay } from "./hedging.js";
import { KeyValue } from "./kv_pb.js";
import { type Identity, Member } from "./member.js";
import type { Node, Nodes } from "./nodes.js";
import { partitionOf, type Ring, ringOf } from "./ring.js";
import type { Status } from "./types.js";

const REFRESH_MS = 30_000;
const REFRESH_IF_SUSPECT_MS = 1000;
/** This many failed handshakes in a row cause a warning. */
const HANDSHAKES_BEFORE_WARNING = 3;

export class Router {
  readonly binding: Binding;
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
  /** Whether a request has ever found a ready member. */
  #hasReachedMember = false;
  /** Whether the last request for the ring failed at an endpoint. */
  #hasRingEndpointFailed = false;
  /** The position in the ring of the preferred fallback node. It spreads the clients over the members. */
  readonly #fallbackOffset = Math.floor(Math.random() * 65536);
  #refresh: { readonly abort: AbortController; readonly idleTimer: NodeJS.Timeout } | undefined;
  readonly #warnings = new Set<string>();

  constructor(
    private readonly nodes: Nodes,
    readonly config: RoutingConfig,
    readonly priority: Record<string, string>,
  ) {
    this.binding = new Binding(nodes, () => {
      this.#adopt(undefined);
      this.#isSuspect = true;
    });
  }

  status(): Status {
    return {
      cluster: this.binding.cluster,
      zone: this.config.zone,
      members: this.#members.map(({ id }) => id),
      connected: this.#members.filter(({ isReady }) => isReady).map(({ id }) => id),
    };
  }

  /** Starts a check of the cluster if one is due. */
  onAttempt(authorization: string | undefined, timeoutMs: number): void {
    this.binding.onAttempt(this.#ring, authorization, timeoutMs);
  }

  /** Returns the key's primaries, or none without a ring. Starts a refresh of the ring and missing streams. */
  route(bucket: string, key: Uint8Array, authorization: string | undefined, timeoutMs: number): readonly Member[] {
    if (!this.config.routing) return [];
    this.#runDueRefreshes(authorization, timeoutMs);
    if (!this.#ring) return [];
    const primaries = this.#primariesOf(bucket, key);
    for (const member of primaries) {
      member.connect(this.#ring, this.#identity, this.priority, timeoutMs);
      if (member.isReady) this.#hasReachedMember = true;
      else if (member.isFailing && this.#hasReachedMember) this.#isSuspect = true;
    }
    return primaries;
  }

  /**
   * Returns the ready members that compete with the endpoints for a request that is not a single-key request. There are
   * none while an endpoint is neither tried nor ejected. Starts a refresh of the ring if one is due, and opens streams
   * if no ready member is left.
   */
  fallbackNodes(attempts: Map<Node, number>, authorization: string | undefined, timeoutMs: number): Node[] {
    if (!this.config.routing) return [];
    this.#runDueRefreshes(authorization, timeoutMs);
    const isUsable = (node: Node) => !attempts.has(node) && node.ejectedUntil <= clock.now();
    if (this.nodes.all.some(isUsable)) return [];
    const members = this.#memberNodes();
    const usable = members.find(isUsable);
    if (usable) return [usable];
    this.route("", randomBytes(8), authorization, timeoutMs);
    return members;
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

  /** Half-closes all streams. Requests in flight complete. */
  close(): void {
    this.#refresh?.abort.abort();
    this.binding.close();
    this.#adopt(undefined);
  }

  /** Disconnects the members if the credentials have changed, and starts a refresh of the ring if one is due. */
  #runDueRefreshes(authorization: string | undefined, timeoutMs: number): void {
    const { tls } = this.nodes;
    if (tls !== this.#identity.tls || authorization !== this.#identity.authorization) {
      this.#identity = { tls, authorization };
      for (const member of this.#members) member.disconnect();
    }
    if (this.#refresh) this.#refresh.idleTimer.refresh();
    else if (clock.now() - this.#requestedAt >= (this.#isSuspect ? REFRESH_IF_SUSPECT_MS : REFRESH_MS)) {
      const members = this.#hasRingEndpointFailed ? this.#memberNodes() : [];
      const node = members[Math.floor(Math.random() * members.length)] ?? this.nodes.chooseForRing();
      if (node) void this.#requestRing(node, timeoutMs);
    }
  }

  /** Returns the nodes of the ready members, in the order of the ring from the preferred fallback node. */
  #memberNodes(): Node[] {
    const first = this.#fallbackOffset % this.#members.length;
    const members = [...this.#members.slice(first), ...this.#members.slice(0, first)];
    return members.flatMap(({ fallbackNode }) => fallbackNode ?? []);
  }

  #primariesOf(bucket: string, key: Uint8Array): readonly Member[] {
    return (this.#ring && this.#primaries[partitionOf(bucket, key, this.#primaries.length)]) ?? [];
  }

  async #requestRing(node: Node, timeoutMs: number): Promise<void> {
    const abort = new AbortController();
    const idleTimer = setTimeout(() => abort.abort(), IDLE_MS).unref();
    this.#refresh = { abort, idleTimer };
    this.#requestedAt = clock.now();
    this.#isSuspect = false;
    const { authorization } = this.#identity;
    const headers = authorization ? { authorization } : {};
    const call = this.binding.withCluster({ headers, timeoutMs, signal: abort.signal });
    const reply = await this.nodes.channel(node).unary(KeyValue.method.getRing, { withPrimaries: true }, call);
    clearTimeout(idleTimer);
    this.#refresh = undefined;
    this.#hasRingEndpointFailed = reply instanceof Failure && !node.isMember;
    if (reply instanceof Failure && reply.isForeignCluster) this.binding.onForeignEndpoint(node);
    const ring = reply instanceof Failure ? undefined : ringOf(reply);
    const hasFailed = abort.signal.aborted || (reply instanceof Failure && reply.isRetryable);
    if (hasFailed || (ring && !this.binding.bind(ring.cluster))) this.#isSuspect = true;
    else this.#adopt(ring);
  }

  #onMemberFailure(member: Member, failedHandshakes: number): void {
    // A change of the ring could explain the first failure.
    if (failedHandshakes <= 1) this.#isSuspect = true;
    if (failedHandshakes !== HANDSHAKES_BEFORE_WARNING) return;
    this.#warnOnce(
      "members",
      `cannot connect to member ${member.id} at ${member}, so its requests go to other members or the endpoints; ` +
        "set DYNAMO_ROUTING=off if the members are not reachable from this network",
    );
  }

  #warnOnce(topic: string, message: string): void {
    if (!this.#warnings.has(topic)) warn(message);
    this.#warnings.add(topic);
  }

  #adopt(ring: Ring | undefined): void {
    if (ring && this.#ring && ring.epoch < this.#ring.epoch) return;
    if (this.config.zone && ring?.members.every(({ zone }) => zone !== this.config.zone)) {
      this.#warnOnce("zone", `no member is in the client's zone "${this.config.zone}"; check DYNAMO_ZONE`);
    }
    const previous = this.#members;
    const onFailure = this.#onMemberFailure.bind(this);
    const members = (ring?.members ?? []).map(({ memberId, clientAddress, ipAddress, zone }) => {
      const known = previous.find(({ id, address }) => id === memberId && address === clientAddress);
      known?.onReportedIp(ipAddress);
      const member = known ?? new Member(memberId, clientAddress, ipAddress, this.#scheduler, onFailure);
      return Object.assign(member, { zone });
    });
    for (const member of previous) if (!members.includes(member)) member.disconnect();
    this.#ring = ring;
    this.#members = members;
    this.#primaries = ring?.partitions.map((indexes) => indexes.flatMap((index) => members[index] ?? [])) ?? [];
  }
}
