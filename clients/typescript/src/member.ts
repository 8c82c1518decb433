// The life cycle of the stream to one member: handshake, readiness, and the pause after a failure.

import type { SecureContext } from "node:tls";
import { clock } from "./clock.js";
import { type Endpoint, endpointOf } from "./config.js";
import { Failure } from "./failure.js";
import type { FlushScheduler } from "./flush-scheduler.js";
import { type GetRingResponse, KeyValue } from "./kv_pb.js";
import { Location } from "./location.js";
import { Node } from "./nodes.js";
import { type Candidate, type Ring, uuidOf } from "./ring.js";
import { ServeStream } from "./stream.js";

const PAUSE_MIN_MS = 250;
const PAUSE_MAX_MS = 8000;

/** The credentials that a stream was opened with. */
export interface Identity {
  readonly tls: SecureContext | undefined;
  readonly authorization: string | undefined;
}

export class Member implements Candidate {
  zone = "";
  isReady = false;
  stream: ServeStream | undefined;
  /** A second connection to the address of the stream, opened on first use. Undefined unless the member is ready. */
  fallbackNode: Node | undefined;
  /** Undefined while the member's address is unknown. */
  readonly #endpoint: Endpoint | undefined;
  readonly #location: Location;
  #failedHandshakes = 0;
  #pausedUntil = 0;

  /** `onFailure` is called when a stream has failed, with the number of failed handshakes in a row. */
  constructor(
    readonly id: string,
    readonly address: string,
    ip: string,
    private readonly scheduler: FlushScheduler,
    private readonly onFailure: (member: Member, failedHandshakes: number) => void,
  ) {
    this.#endpoint = endpointOf(address);
    this.#location = new Location(ip);
  }

  /** True after a failed handshake, until one succeeds. */
  get isFailing(): boolean {
    return this.#failedHandshakes > 0;
  }

  get isOverdue(): boolean {
    return this.stream?.isOverdue ?? false;
  }

  /** Ends the member's pause if its IP address has changed. */
  onReportedIp(ip: string): void {
    if (this.#location.update(ip) && this.isFailing) this.#failedHandshakes = this.#pausedUntil = 0;
  }

  /** Opens a stream in the background, unless the member has one or has failed recently. */
  connect(
    { cluster, epoch }: Ring,
    { tls, authorization }: Identity,
    priority: Record<string, string>,
    timeoutMs: number,
  ): void {
    if (this.stream || !this.#endpoint || clock.now() < this.#pausedUntil) return;
    const metadata = { "dynamo-cluster": cluster, ...priority, ...(authorization ? { authorization } : {}) };
    const ip = this.#location.nextIp;
    const onEnd = () => this.#onFailure(stream, ip);
    const stream: ServeStream = new ServeStream(this.#endpoint, ip, tls, metadata, this.scheduler, onEnd);
    this.stream = stream;
    const node = new Node(this.#endpoint, ip || this.#endpoint.host, true);
    const handshake = stream.send({
      method: KeyValue.method.getRing,
      message: { knownEpoch: epoch },
      timeoutMs,
      hasFullTimeout: true,
      overdueAfterMs: Infinity,
      hedgeAfterMs: 0,
      traceparent: "",
      onOverdue: () => {},
      onResult: (result) => {
        const reply = result instanceof Failure ? undefined : (result as GetRingResponse);
        if (reply?.memberId !== this.id || uuidOf(reply.clusterId) !== cluster) this.#onFailure(stream, ip);
        else if (this.stream === stream) [this.isReady, this.#failedHandshakes, this.fallbackNode] = [true, 0, node];
      },
    });
    // No call waits for the handshake.
    handshake.abandon();
  }

  /** Gives up the stream. Its requests still complete, and the next request can open another stream. */
  disconnect(): void {
    const { stream, isReady } = this;
    this.fallbackNode?.channel?.close();
    this.stream = this.fallbackNode = undefined;
    this.isReady = false;
    if (isReady) stream?.halfClose();
    else stream?.destroy();
  }

  toString(): string {
    return this.address;
  }

  #onFailure(stream: ServeStream, ip: string): void {
    if (this.stream !== stream) return;
    if (!this.isReady) {
      this.#location.onFailure(ip);
      if (ip) {
        this.disconnect();
        return;
      }
      this.#failedHandshakes++;
    }
    this.onFailure(this, this.#failedHandshakes);
    const pauseMs = PAUSE_MIN_MS * 2 ** Math.max(0, this.#failedHandshakes - 1);
    this.#pausedUntil = clock.now() + Math.min(pauseMs, PAUSE_MAX_MS);
    this.disconnect();
  }
}
