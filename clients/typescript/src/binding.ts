// Decides which cluster a client uses. See clients/conformance/clusters.md.

import { type Call, Channel } from "./channel.js";
import { clearTimeout, clock, setTimeout, TIMER_MAX_MS } from "./clock.js";
import { endpointOf } from "./config.js";
import { Failure } from "./failure.js";
import { KeyValue } from "./kv_pb.js";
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
/** A pending GetRing keeps the process running, so it is cancelled when the client has been idle for this long. */
export const IDLE_MS = 2000;

export class Binding {
  /** The cluster's UUID. Empty until a node has reported it. */
  cluster = "";
  moves = 0;
  /** Whether the check in progress follows an idle period. */
  hasExpired = false;
  /** Whether a node of another cluster has rejected a request since the last survey. */
  #isInDoubt = false;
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

  /** Starts the background work that is due. */
  onAttempt(ring: Ring | undefined, authorization: string | undefined, timeoutMs: number): void {
    this.#running?.idleTimer.refresh();
    const now = clock.now();
    const isUrgent = (!this.cluster || this.#isInDoubt) && now >= this.#pausedUntil;
    const isDue = isUrgent || (ring && now - this.#checkedAt >= CHECK_MS);
    if (!isDue || this.#running || this.nodes.all.length === 0) return;
    this.hasExpired = ring !== undefined && now - this.#checkedAt > CHECK_VALIDITY_MS;
    const abort = new AbortController();
    // After an idle period, calls depend on the check's result, so it gets at least the time of its first two steps.
    const idleMs = Math.min(IDLE_MS + (this.hasExpired ? 2 * timeoutMs : 0), TIMER_MAX_MS);
    const idleTimer = setTimeout(() => abort.abort(), idleMs).unref();
    this.#running = { abort, idleTimer };
    const call = { headers: authorization ? { authorization } : {}, timeoutMs, signal: abort.signal };
    void this.#run(ring, call).then((pauseMs) => {
      clearTimeout(idleTimer);
      this.#running = undefined;
      if (abort.signal.aborted) return;
      this.hasExpired = false;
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
        this.bind(await identify(this.nodes.channel(node), call));
      }
      return this.cluster ? 0 : SURVEY_PAUSE_MS;
    }
    if (!this.#isInDoubt && !(ring && (await this.#needsSurvey(ring, call)))) return 0;
    const next = await this.#survey(ring, call);
    if (call.signal?.aborted) return 0;
    if (next) {
      warn(`the client follows its endpoints to another cluster, from ${this.cluster} to ${next}`);
      this.cluster = next;
      this.moves++;
      this.onMove();
    }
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
    return reply.isForeignCluster || this.hasExpired;
  }

  /** Returns the cluster to which the client must move, or an empty string. */
  async #survey(ring: Ring | undefined, call: Call): Promise<string> {
    const endpoints = [...this.nodes.all];
    const reports = await this.#identifyAll(endpoints, call);
    if (!agreedCluster(this.cluster, reports)) return "";
    const repeats = Array.from({ length: Math.ceil(SURVEY_CONNECTIONS / endpoints.length) - 1 }, () => endpoints);
    const members = (ring?.members ?? [])
      .flatMap(({ clientAddress }) => endpointOf(clientAddress) ?? [])
      .map((endpoint) => ({ endpoint, address: endpoint.host }));
    const [repeated, memberReports] = await Promise.all([
      this.#identifyAll(repeats.flat(), call),
      this.#identifyAll(members, call),
    ]);
    const next = agreedCluster(this.cluster, [...reports, ...repeated]);
    const isAddressReused = memberReports.includes(this.cluster) && memberReports.includes(next);
    return isAddressReused ? "" : next;
  }

  /** Returns the cluster that a new connection to each target leads to. */
  #identifyAll(targets: readonly Pick<Node, "endpoint" | "address">[], call: Call): Promise<string[]> {
    return Promise.all(
      targets.map(({ endpoint, address }) => {
        if (call.signal?.aborted) return "";
        const channel = new Channel(endpoint, address, this.nodes.tls);
        return identify(channel, call).finally(() => channel.close());
      }),
    );
  }
}

export function warn(message: string): void {
  process.emitWarning(message, "DynamoWarning");
}

/** Returns the cluster of a channel's node, or an empty string after a failure. */
async function identify(channel: Channel, call: Call): Promise<string> {
  const reply = await channel.unary(KeyValue.method.getRing, {}, call);
  return reply instanceof Failure || !reply.ring ? "" : uuidOf(reply.ring.clusterId);
}

/** Returns the cluster other than `own` that all responding endpoints report, if at least half respond. */
function agreedCluster(own: string, reports: readonly string[]): string {
  const clusters = reports.filter(Boolean);
  const [first = ""] = clusters;
  const isAgreed = clusters.every((cluster) => cluster === first) && 2 * clusters.length >= reports.length;
  return isAgreed && first !== own ? first : "";
}
