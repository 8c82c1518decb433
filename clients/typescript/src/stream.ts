// A `Serve` stream: multiplexes single-key requests to one member. See clients/conformance/routing.md.
//
// Only the timer of a request that a call is waiting for keeps the process running.

import { type ClientHttp2Stream, constants } from "node:http2";
import type { SecureContext } from "node:tls";
import { create, type DescMessage, fromBinary, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { status as Code } from "@grpc/grpc-js";
import { BACKLOG_BYTES_MAX, type Method } from "./channel.js";
import { clearTimeout, clock, setImmediate, setTimeout } from "./clock.js";
import type { Endpoint } from "./config.js";
import { Connection } from "./connection.js";
import { Failure } from "./failure.js";
import type { FlushScheduler } from "./flush-scheduler.js";
import { frame } from "./framing.js";
import { KeyValue, type RequestSchema, RequestsSchema, ResponsesSchema } from "./kv_pb.js";

const MESSAGE_BYTES_MAX = 64 << 10;
/** A larger request is a unary call, so that it does not delay the others. */
const REQUEST_BYTES_MAX = 32 << 10;
/** The largest number in a `grpc-timeout` header. */
const GRPC_TIMEOUT_MAX = 99_999_999;
/** The time after which a connection with a backlog that no call is waiting for counts as blocked. */
const BLOCKED_MS = 2000;

type RequestBody = NonNullable<MessageInitShape<typeof RequestSchema>["request"]>;

export interface StreamRequest {
  /** A method whose `localName` is a field of `Request`. */
  readonly method: Method<DescMessage, DescMessage>;
  readonly message: object;
  readonly timeoutMs: number;
  /** False if the operation's deadline shortened the timeout, which then is no evidence against the member. */
  readonly hasFullTimeout: boolean;
  readonly overdueAfterMs: number;
  readonly hedgeAfterMs: number;
  readonly traceparent: string;
  /** Called at most once, and never for a large request. */
  onOverdue(): void;
  /** Called with the request's start time if its timeout has ended the stream. */
  onSilence?(since: number): void;
  /** Called once and asynchronously, with the method's response or a `Failure`. */
  onResult(result: object): void;
}

export interface SentRequest {
  readonly isLarge: boolean;
  /** Lets the process exit before the response, and cancels a large request. */
  abandon(): void;
}

class Pending implements SentRequest {
  readonly startedAt = clock.now();
  timer: NodeJS.Timeout | undefined;
  unary: ClientHttp2Stream | undefined;
  isOverdue = false;
  isAbandoned = false;

  constructor(
    readonly id: number,
    readonly request: StreamRequest,
    readonly bytes: number,
    private readonly onAbandon: () => void,
  ) {}

  get isLarge(): boolean {
    return this.bytes > REQUEST_BYTES_MAX;
  }

  abandon(): void {
    this.isAbandoned = true;
    this.timer?.unref();
    this.unary?.close(constants.NGHTTP2_CANCEL);
    this.onAbandon();
  }
}

export class ServeStream {
  readonly #connection: Connection;
  readonly #call: ClientHttp2Stream | undefined;
  readonly #pending = new Map<number, Pending>();
  readonly #openedAt = clock.now();
  #lastId = 0;
  #overdueCount = 0;
  #deliveredAt = -Infinity;
  /** Encoded `Requests` with one request each. Their concatenation is a `Requests` too. */
  #queue: Uint8Array[] = [];
  #queuedBytes = 0;
  #isOpen = true;
  /** The size of all requests without a response, including those that have timed out. */
  #backlogBytes = 0;
  #blockedTimer: NodeJS.Timeout | undefined;

  /** `onEnd` is called when the stream stops accepting requests, unless `halfClose` or `destroy` is the cause. */
  constructor(
    endpoint: Endpoint,
    ip: string,
    tls: SecureContext | undefined,
    private readonly metadata: Record<string, string>,
    private readonly scheduler: FlushScheduler,
    private readonly onEnd: () => void,
  ) {
    this.#connection = new Connection(endpoint, ip, tls, () => this.#end());
    this.#call = this.#connection.call(KeyValue.method.serve.name, metadata, {
      onMessage: (message) => this.#onMessage(message),
      onEnd: (failure) => {
        this.#end();
        const code = failure?.code === Code.UNAUTHENTICATED ? failure.code : Code.UNAVAILABLE;
        const lost = new Failure(code, failure?.message ?? "the node ended the stream", "", "unknown");
        for (const pending of this.#pending.values()) if (!pending.isLarge) this.#finish(pending, lost);
      },
    });
  }

  /** Whether a request has been unanswered for longer than its `overdueAfterMs`. */
  get isOverdue(): boolean {
    return this.#overdueCount > 0;
  }

  isSilentSince(since: number): boolean {
    return this.#deliveredAt < since;
  }

  send(request: StreamRequest): SentRequest {
    const id = ++this.#lastId;
    const entry = {
      id: BigInt(id),
      timeoutMs: Math.ceil(request.timeoutMs),
      sentAtMs: BigInt(Math.floor(clock.now() - this.#openedAt) + 1),
      hedgeAfterMs: request.hedgeAfterMs,
      traceparent: request.traceparent,
      request: { case: request.method.localName, value: request.message } as RequestBody,
    };
    const bytes = toBinary(RequestsSchema, create(RequestsSchema, { requests: [entry] }));
    const pending = new Pending(id, request, bytes.length, () => this.#destroyIfBlocked());
    this.#pending.set(id, pending);
    this.#backlogBytes += bytes.length;
    if (pending.isLarge) this.#sendUnary(pending);
    else this.#enqueue(bytes);
    if (pending.isLarge || request.overdueAfterMs >= request.timeoutMs) this.#startTimeout(pending);
    else this.#startTimer(pending, request.overdueAfterMs, () => this.#onOverdue(pending));
    return pending;
  }

  /** Sends the queued requests as one message. */
  flush(): void {
    if (this.#queue.length > 0 && this.#call?.writable) this.#call.write(frame(this.#queue));
    this.#queue = [];
    this.#queuedBytes = 0;
  }

  /** Ends the request side. The connection closes when no request is pending. */
  halfClose(): void {
    if (!this.#isOpen) return;
    this.flush();
    this.#isOpen = false;
    this.#call?.end();
    if (this.#pending.size === 0) this.#connection.close();
  }

  /** Closes the connection at once, and fails all pending requests. */
  destroy(): void {
    this.#isOpen = false;
    this.#connection.destroy();
    const lost = new Failure(Code.UNAVAILABLE, "the node stopped responding", "", "unknown");
    for (const pending of this.#pending.values()) this.#finish(pending, lost);
  }

  #end(): void {
    if (!this.#isOpen) return;
    this.halfClose();
    this.onEnd();
  }

  #enqueue(bytes: Uint8Array): void {
    this.scheduler.onRequest(this);
    if (this.#queuedBytes + bytes.length > MESSAGE_BYTES_MAX) this.flush();
    this.#queue.push(bytes);
    this.#queuedBytes += bytes.length;
  }

  #sendUnary(pending: Pending): void {
    const { method, message, timeoutMs, traceparent } = pending.request;
    const timeout = `${Math.min(Math.ceil(timeoutMs), GRPC_TIMEOUT_MAX)}m`;
    const metadata = { ...this.metadata, ...(traceparent ? { traceparent } : {}), "grpc-timeout": timeout };
    let reply: object | undefined;
    pending.unary = this.#connection.call(method.name, metadata, {
      onMessage: (bytes) => {
        this.#deliveredAt = clock.now();
        this.#backlogBytes -= pending.bytes;
        reply = fromBinary(method.output, bytes);
      },
      onEnd: (failure) => this.#finish(pending, failure ?? reply ?? emptyResponse()),
    });
    pending.unary?.end(frame([toBinary(method.input, create(method.input, message as MessageInitShape<DescMessage>))]));
  }

  #onMessage(message: Buffer): void {
    this.#deliveredAt = clock.now();
    for (const { id, response } of fromBinary(ResponsesSchema, message).responses) {
      const pending = this.#pending.get(Number(id));
      if (!pending) continue;
      this.#backlogBytes -= pending.bytes;
      if (response.case === "error") this.#finish(pending, Failure.fromEntry(response.value));
      else if (response.value?.$typeName === pending.request.method.output.typeName)
        this.#finish(pending, response.value);
      else this.#finish(pending, emptyResponse());
    }
  }

  #onOverdue(pending: Pending): void {
    pending.isOverdue = true;
    this.#overdueCount++;
    this.#startTimeout(pending);
    pending.request.onOverdue();
  }

  #startTimeout(pending: Pending): void {
    const { timeoutMs, hasFullTimeout } = pending.request;
    this.#startTimer(pending, Math.ceil(pending.startedAt + timeoutMs - clock.now()), () => {
      this.#finish(pending, new Failure(Code.DEADLINE_EXCEEDED, "the node did not respond in time", "", "unknown"));
      if (!hasFullTimeout || !this.isSilentSince(pending.startedAt)) return this.#destroyIfBlocked();
      this.#end();
      this.destroy();
      pending.request.onSilence?.(pending.startedAt);
    });
  }

  /** A write that a frozen node does not accept keeps the process running, even if its socket is unreferenced. */
  #destroyIfBlocked(): void {
    if (this.#backlogBytes <= BACKLOG_BYTES_MAX) return;
    const since = clock.now();
    clearTimeout(this.#blockedTimer);
    this.#blockedTimer = setTimeout(() => {
      if (this.#pending.values().some((pending) => !pending.isAbandoned)) return;
      if (!this.isSilentSince(since)) return;
      this.#end();
      this.destroy();
    }, BLOCKED_MS).unref();
  }

  #startTimer(pending: Pending, ms: number, onExpiry: () => void): void {
    // If the event loop was blocked, a response that has arrived is processed before the immediate runs.
    const onTimer = () => setImmediate(() => this.#pending.has(pending.id) && onExpiry());
    pending.timer = setTimeout(onTimer, Math.max(1, ms));
    if (pending.isAbandoned) pending.timer.unref();
  }

  #finish(pending: Pending, result: object): void {
    if (!this.#pending.delete(pending.id)) return;
    clearTimeout(pending.timer);
    pending.unary?.close(constants.NGHTTP2_CANCEL);
    if (pending.isOverdue) this.#overdueCount--;
    if (!this.#isOpen && this.#pending.size === 0) this.#connection.close();
    pending.request.onResult(result);
  }
}

function emptyResponse(): Failure {
  return new Failure(Code.INTERNAL, "the node's response is empty or of another kind", "", "unknown");
}
