// The life cycle of the stream to one member: handshake, readiness, and the pause after a failure.

import type { SecureContext } from "node:tls";
import { clock } from "./clock.js";
import { type Endpoint, endpointOf } from "./config.js";
import { Failure } from "./failure.js";
import type { FlushScheduler } from "./flush-scheduler.js";
import { type GetRingResponse, KeyValue } from "./kv_pb.js";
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
  /** Undefined while the member's address is unknown. */
  readonly #endpoint: Endpoint | undefined;
  #failedHandshakes = 0;
  #pausedUntil = 0;

  /** `onFailure` is called when a stream has failed, with the number of failed handshakes in a row. */
  constructor(
    readonly id: string,
    readonly address: string,
    private readonly scheduler: FlushScheduler,
    private readonly onFailure: (member: Member, failedHandshakes: number) => void,
  ) {
    this.#endpoint = endpointOf(address);
  }

  get isOverdue(): boolean {
    return this.stream?.isOverdue ?? false;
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
    const stream = new ServeStream(this.#endpoint, tls, metadata, this.scheduler, () => this.#onFailure(stream));
    this.stream = stream;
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
        if (reply?.memberId !== this.id || uuidOf(reply.clusterId) !== cluster) this.#onFailure(stream);
        else if (this.stream === stream) [this.isReady, this.#failedHandshakes] = [true, 0];
      },
    });
    // No call waits for the handshake.
    handshake.abandon();
  }

  /** Gives up the stream. Its requests still complete, and the next request can open another stream. */
  disconnect(): void {
    const { stream, isReady } = this;
    this.stream = undefined;
    this.isReady = false;
    if (isReady) stream?.halfClose();
    else stream?.destroy();
  }

  toString(): string {
    return this.address;
  }

  #onFailure(stream: ServeStream): void {
    if (this.stream !== stream) return;
    if (!this.isReady) this.#failedHandshakes++;
    this.onFailure(this, this.#failedHandshakes);
    const pauseMs = PAUSE_MIN_MS * 2 ** Math.max(0, this.#failedHandshakes - 1);
    this.#pausedUntil = clock.now() + Math.min(pauseMs, PAUSE_MAX_MS);
    this.disconnect();
  }
}
