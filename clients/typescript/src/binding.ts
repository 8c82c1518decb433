// Decides which cluster a client uses. See clients/conformance/clusters.md.

import { type Call, Channel, CONNECT_MS } from "./channel.js";
import { clearTimeout, clock, setTimeout, TIMER_MAX_MS } from "./clock.js";
import { endpointOf } from "./config.js";
import { Failure } from "./failure.js";
import { KeyValue, type RingMember } from "./kv_pb.js";
import type { Node, Nodes } from "./nodes.js";
import { type Ring, uuidOf } from "./ring.js";

/** The interval at which a client with a ring checks an endpoint. */
const CHECK_MS = 2000;
/** If the last check is older, requests avoid the members until the next one has ended. */
const CHECK_VALIDITY_MS = 5000;
/** The pause after a survey, and after a failure to learn the cluster. */
const SURVEY_PAUSE_MS = 1000;
/** The minimum number of connections that a move is based on. Behind a load balancer, each may reach another node. */
const SURVEY_CONNECTIONS = 8;
/** A call's last attempt starts with at most this many attempt timeouts left. */
const LAST_ATTEMPT_TIMEOUTS = 1.5;
/** A pending GetRing keeps the process running, so it is cancelled when the client has been idle for this long. */
export const IDLE_MS = 2000;

export class Binding {
  /** The cluster's UUID. Empty until a node has reported it. */
  cluster = "";
  moves = 0;
  /** Whether no check has been conclusive since an idle period. */
  #hasExpired = false;
  /** Whether an endpoint has led to another cluster since the last survey ended. */
  #isInDoubt = false;
  /** Whether the last survey was inconclusive, although an endpoint led to another cluster. */
  #isUndecided = false;
  /** The members in the last identification of each cluster. */
  readonly #members = new Map<string, readonly RingMember[]>();
  #lastWarning = "";
  #startedAt = 0;
  #checkedAt = -Infinity;
  #pausedUntil = 0;
  #running: { readonly abort: AbortController; readonly idleTimer: NodeJS.Timeout } | undefined;

  constructor(
    private readonly nodes: Nodes,
    private readonly onMove: () => void,
  ) {}

  /** Adds the metadata with which a node of another cluster rejects the request. */
  withCluster(call: Call): Call {
    return this.cluster ? { ...call, headers: { ...call.headers, "dynamo-cluster": this.cluster } } : call;
  }

  /** Sets the client's first cluster. Returns whether the client uses `cluster`. */
  bind(cluster: string): boolean {
    this.cluster ||= cluster;
    return this.cluster === cluster;
  }

  /** Handles a rejection by an endpoint that leads to another cluster. */
  onForeignEndpoint(node: Node): void {
    this.nodes.ejectForeign(node);
    this.#isInDoubt = true;
  }

  /** Returns false after an idle period, except for a call's last attempt while the endpoints are silent. */
  canUseMembers(remainingMs: number, attemptMs: number): boolean {
    if (!this.#hasExpired) return true;
    const isSilent = !this.#isInDoubt && !this.#isUndecided && clock.now() - this.#startedAt >= attemptMs / 2;
    return isSilent && remainingMs <= LAST_ATTEMPT_TIMEOUTS * attemptMs;
  }

  /** False after an idle period if an endpoint has led to another cluster. */
  get canWatchAtMembers(): boolean {
    return !this.#hasExpired || (!this.#isInDoubt && !this.#isUndecided);
  }

  /** Starts the background work that is due. */
  onAttempt(ring: Ring | undefined, authorization: string | undefined, attemptMs: number): void {
    this.#running?.idleTimer.refresh();
    const now = clock.now();
    const isUrgent = (!this.cluster || this.#isInDoubt) && now >= this.#pausedUntil;
    const isDue = isUrgent || (ring && now - this.#checkedAt >= CHECK_MS);
    if (!isDue || this.#running || this.nodes.all.length === 0) return;
    this.#hasExpired = ring !== undefined && (this.#hasExpired || now - this.#checkedAt > CHECK_VALIDITY_MS);
    this.#startedAt = now;
    const timeoutMs = CONNECT_MS + attemptMs;
    const abort = new AbortController();
    // After an idle period or a rejection, calls depend on the result, so the check gets the time of two steps.
    const idleMs = Math.min(IDLE_MS + (this.#hasExpired || this.#isInDoubt ? 2 * timeoutMs : 0), TIMER_MAX_MS);
    const idleTimer = setTimeout(() => abort.abort(), idleMs).unref();
    this.#running = { abort, idleTimer };
    const call = { headers: authorization ? { authorization } : {}, timeoutMs, signal: abort.signal };
    void this.#run(ring, call).then((pauseMs) => {
      clearTimeout(idleTimer);
      this.#running = undefined;
      if (abort.signal.aborted) return;
      this.#hasExpired &&= this.#isUndecided;
      this.#checkedAt = clock.now();
      this.#pausedUntil = this.#checkedAt + pauseMs;
    });
  }

  close(): void {
    this.#running?.abort.abort();
  }

  /** Learns, checks or changes the cluster. Returns the pause that follows. */
  async #run(ring: Ring | undefined, call: Call): Promise<number> {
    if (!this.cluster) {
      for (const node of this.nodes.all) {
        if (this.cluster || call.signal?.aborted) break;
        this.bind(await this.#identify(this.nodes.channel(node), call));
      }
      return this.cluster ? 0 : SURVEY_PAUSE_MS;
    }
    if (!this.#isInDoubt && !(ring && (await this.#needsSurvey(ring, call)))) {
      this.#isUndecided = false;
      return 0;
    }
    const next = await this.#survey(ring, call);
    if (call.signal?.aborted) return 0;
    if (next && next !== this.cluster) {
      warn(`the client follows its endpoints to another cluster, from ${this.cluster} to ${next}`);
      this.cluster = next;
      this.moves++;
      this.#lastWarning = "";
      this.onMove();
    }
    this.#isUndecided = !next && this.#isInDoubt;
    this.#isInDoubt = false;
    return SURVEY_PAUSE_MS;
  }

  /** Checks one endpoint. */
  async #needsSurvey({ epoch }: Ring, call: Call): Promise<boolean> {
    const node = this.nodes.chooseForRing();
    if (!node) return false;
    const channel = this.nodes.channel(node);
    const reply = await channel.unary(KeyValue.method.getRing, { knownEpoch: epoch }, this.withCluster(call));
    if (!(reply instanceof Failure)) return false;
    if (reply.isForeignCluster) this.onForeignEndpoint(node);
    return reply.isForeignCluster || this.#hasExpired;
  }

  /** Returns the cluster that the client must use, or an empty string if the survey is inconclusive. */
  async #survey(ring: Ring | undefined, call: Call): Promise<string> {
    const endpoints = [...this.nodes.all];
    const reports = await this.#identifyAll(endpoints, call);
    if (reports.includes(this.cluster)) return this.cluster;
    const other = reports.find(Boolean);
    if (!other) return "";
    this.#isInDoubt = true;
    const repeats = Array.from({ length: Math.ceil(SURVEY_CONNECTIONS / endpoints.length) - 1 }, () => endpoints);
    const members = (ring?.members ?? this.#members.get(this.cluster) ?? []).flatMap(({ clientAddress }) => {
      const endpoint = endpointOf(clientAddress);
      return endpoint ? { endpoint, address: endpoint.host, clientAddress } : [];
    });
    const [repeated, memberReports] = await Promise.all([
      this.#identifyAll(repeats.flat(), call),
      this.#identifyAll(members, call),
    ]);
    if (call.signal?.aborted) return "";
    if (repeated.includes(this.cluster)) return this.cluster;
    const reused = members[memberReports.indexOf(other)];
    if (reused && memberReports.includes(this.cluster)) {
      const remedy = "if the switch is deliberate, stop the former cluster or restart the client";
      this.#warnOfStay(other, `the other cluster reuses the member address ${reused.clientAddress}; ${remedy}`);
      return this.cluster;
    }
    const next = agreedCluster(this.cluster, [...reports, ...repeated]);
    if (!next) this.#warnOfStay(other, "most endpoints do not respond, or they lead to different clusters");
    return next;
  }

  #warnOfStay(other: string, reason: string): void {
    if (reason === this.#lastWarning) return;
    this.#lastWarning = reason;
    warn(`the client does not follow its endpoints from ${this.cluster} to ${other}: ${reason}`);
  }

  /** Returns the cluster of a channel's node and stores its members. Returns an empty string after a failure. */
  async #identify(channel: Channel, call: Call): Promise<string> {
    const reply = await channel.unary(KeyValue.method.getRing, {}, call);
    if (reply instanceof Failure || !reply.ring) return "";
    const cluster = uuidOf(reply.ring.clusterId);
    this.#members.set(cluster, reply.ring.members);
    return cluster;
  }

  /** Returns the cluster that a new connection to each target leads to. */
  #identifyAll(targets: readonly Pick<Node, "endpoint" | "address">[], call: Call): Promise<string[]> {
    return Promise.all(
      targets.map(({ endpoint, address }) => {
        if (call.signal?.aborted) return "";
        const channel = new Channel(endpoint, address, this.nodes.tls);
        return this.#identify(channel, call).finally(() => channel.close());
      }),
    );
  }
}

export function warn(message: string): void {
  process.emitWarning(message, "DynamoWarning");
}

/** Returns the cluster other than `own` that all responding endpoints report, if at least half respond. */
function agreedCluster(own: string, reports: readonly string[]): string {
  const clusters = reports.filter(Boolean);
  const [first = ""] = clusters;
  const isAgreed = clusters.every((cluster) => cluster === first) && 2 * clusters.length >= reports.length;
  return isAgreed && first !== own ? first : "";
}
