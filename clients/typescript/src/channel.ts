// The grpc-js connection to one node.

import { isIP } from "node:net";
import { checkServerIdentity, type SecureContext } from "node:tls";
import {
  create,
  type DescMessage,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import * as grpc from "@grpc/grpc-js";
import { AbortGroup, onAbort } from "./abort.js";
import { setTimeout } from "./clock.js";
import { type Endpoint, hostAndPort } from "./config.js";
import { Failure } from "./failure.js";

/** The largest response: enough for a key with many large siblings. */
export const REPLY_BYTES_MAX = 64 << 20;
export const RECEIVE_BYTES_MAX = REPLY_BYTES_MAX + (1 << 20);
/** The HTTP/2 flow control window. */
export const WINDOW_BYTES = 1 << 20;
/** The grace period for a pending connection that no call is waiting for. */
export const CONNECT_MS = 2000;
/** Unanswered requests above this size may be waiting for space in the socket, which keeps the process running. */
export const BACKLOG_BYTES_MAX = 64 << 10;
const SCHEME = "dynamo-kv";

export interface Method<Q extends DescMessage, R extends DescMessage> {
  readonly name: string;
  readonly localName: string;
  readonly input: Q;
  readonly output: R;
}

export interface Call {
  readonly headers: Record<string, string>;
  readonly timeoutMs: number;
  readonly signal: AbortSignal | undefined;
}

// grpc-js never aborts a connection attempt, even when its channel is closed, and the socket keeps the process running:
// for minutes if the host is gone, indefinitely if a frozen node never completes the TLS handshake. However, it passes
// the address object to net.connect() unchanged (tcpConnect in transport.ts), so this resolver adds an AbortSignal that
// destroys the socket. The resolver API can change in a minor release, so package.json pins the minor version.
grpc.experimental.registerResolver(
  SCHEME,
  class {
    readonly updateResolution: () => void;
    readonly destroy: () => void;

    constructor(_: unknown, listener: grpc.experimental.ResolverListener, options: grpc.ChannelOptions) {
      const endpoints = grpc.experimental.statusOrFromValue([{ addresses: [options[SCHEME]] }]);
      let isResolved = false;
      this.destroy = () => {
        isResolved = false;
      };
      this.updateResolution = () => {
        if (!isResolved) process.nextTick(listener, endpoints, {}, null, "");
        isResolved = true;
      };
    }

    static getDefaultAuthority(target: { path: string }): string {
      return target.path;
    }
  },
);

export class Channel {
  readonly #client: grpc.Client;
  readonly #sockets = new AbortGroup();
  #calls = 0;
  /** The size of the unary requests that have ended without a response since the last response. */
  #backlogBytes = 0;
  #graceTimer: NodeJS.Timeout | undefined;
  isClosed = false;
  /** The time of the last response, from `clock.now()`. */
  respondedAt: number | undefined;

  /** `address` is one of the IP addresses of `endpoint`. */
  constructor(endpoint: Endpoint, address: string, tls: SecureContext | undefined) {
    const credentials = tls
      ? grpc.credentials.createFromSecureContext(tls, {
          checkServerIdentity: (_, certificate) => checkServerIdentity(endpoint.host, certificate),
        })
      : grpc.credentials.createInsecure();
    const sockets = this.#sockets;
    this.#client = new grpc.Client(`${SCHEME}:${SCHEME}`, credentials, {
      [SCHEME]: {
        host: address,
        port: endpoint.port,
        get signal() {
          return sockets.signal();
        },
      },
      "grpc.default_authority": hostAndPort(endpoint.host.replace(/%.*/, ""), endpoint.port),
      // The TLS server name, which must not be an IP address (https://nodejs.org/api/deprecations.html#DEP0123).
      "grpc.ssl_target_name_override": isIP(endpoint.host) ? "unnamed.invalid" : endpoint.host,
      "grpc.enable_retries": 0,
      "grpc.enable_channelz": 0,
      // HTTP proxy settings are meant for traffic that leaves the cluster.
      "grpc.enable_http_proxy": 0,
      // Otherwise a new channel would reuse the old connection.
      "grpc.use_local_subchannel_pool": 1,
      "grpc.initial_reconnect_backoff_ms": 100,
      "grpc.max_reconnect_backoff_ms": 800,
      "grpc.max_receive_message_length": RECEIVE_BYTES_MAX,
      "grpc-node.flow_control_window": WINDOW_BYTES,
    });
  }

  unary<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
    call: Call,
  ): Promise<MessageShape<R> | Failure> {
    return new Promise((resolve) => {
      const args = parameters(method, request, call);
      const rpc = this.#client.makeUnaryRequest(...args, (error, reply) => {
        const failure = error && Failure.fromStatus(error);
        if (failure && !failure.isFromNode) this.#backlogBytes += args[3].length;
        else this.#backlogBytes = 0;
        end();
        resolve(failure ?? (reply as MessageShape<R>));
      });
      const end = this.#track(rpc, call);
    });
  }

  /** Sends one message, and yields the responses and then the failure, if any. A slow consumer applies backpressure. */
  async *stream<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
    call: Call,
  ): AsyncGenerator<MessageShape<R> | Failure, undefined> {
    const rpc = this.#client.makeServerStreamRequest(...parameters(method, request, call));
    // Cancelling emits an error after the loop has ended.
    rpc.on("error", () => {});
    rpc.once("status", this.#track(rpc, call));
    try {
      yield* rpc;
    } catch (error) {
      yield Failure.fromStatus(error as grpc.ServiceError);
    } finally {
      rpc.cancel();
    }
  }

  /** Whether the channel has worked before this time, but has delivered no response after it. */
  isSilentSince(time: number): boolean {
    return !this.isClosed && this.respondedAt !== undefined && this.respondedAt <= time;
  }

  /** Closes the channel. Calls in progress continue. */
  close(): void {
    if (!this.isClosed) this.#client.close();
    this.isClosed = true;
    if (this.#calls === 0) this.#sockets.abort();
  }

  /** Registers a call, and returns the function to run when it ends. */
  #track(rpc: { cancel(): void }, call: Call): () => void {
    this.#calls++;
    const unsubscribe = onAbort(call.signal, () => rpc.cancel());
    return () => {
      unsubscribe();
      this.#calls--;
      if (this.isClosed) this.close();
      else if (this.#mayBlockExit()) {
        this.#graceTimer ??= setTimeout(() => {
          this.#graceTimer = undefined;
          if (this.#mayBlockExit()) this.close();
        }, CONNECT_MS).unref();
      }
    };
  }

  /** Whether a pending connection or write may keep the process running. */
  #mayBlockExit(): boolean {
    if (this.#calls === 0 && this.#backlogBytes > BACKLOG_BYTES_MAX) return true;
    const state = this.#client.getChannel().getConnectivityState(false);
    return state === grpc.connectivityState.CONNECTING || state === grpc.connectivityState.TRANSIENT_FAILURE;
  }
}

export function pathOf(method: string): string {
  return `/dynamo.v1.KeyValue/${method}`;
}

function parameters<Q extends DescMessage, R extends DescMessage>(
  method: Method<Q, R>,
  request: MessageInitShape<Q>,
  { headers, timeoutMs }: Call,
) {
  const metadata = new grpc.Metadata();
  for (const [name, value] of Object.entries(headers)) metadata.set(name, value);
  return [
    pathOf(method.name),
    (bytes: Uint8Array) => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length),
    (bytes: Buffer) => fromBinary(method.output, bytes),
    toBinary(method.input, create(method.input, request)),
    metadata,
    { deadline: Date.now() + Math.ceil(timeoutMs) },
  ] as const;
}
