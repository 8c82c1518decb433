// The way to one node, by grpc-js.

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
import { onAbort } from "./abort.js";
import { hostAndPort, type Place } from "./config.js";
import { Failure } from "./failure.js";

/** The largest reply: room for some values of the largest size that a cluster is usually given. */
export const REPLY_BYTES_MAX = 16 << 20;
/** How long a connection may take yet, after a call has given up on it. */
const CONNECT_MS = 2000;
const SCHEME = "dynamo-kv";

export interface Method<Q extends DescMessage, R extends DescMessage> {
  readonly name: string;
  readonly input: Q;
  readonly output: R;
}

export interface Call {
  readonly headers: Record<string, string>;
  readonly timeoutMs: number;
  readonly signal: AbortSignal | undefined;
}

// grpc-js never gives up a connection that it has begun, not even when its channel is closed, and such a socket keeps
// the process running: for minutes if the machine is gone, for ever if a frozen node owes its half of the TLS
// handshake. But it hands an address to net.connect() as it is (tcpConnect in transport.ts). So this resolver gives it
// one with a signal, which ends the socket. Resolvers may change with a minor release, which is why package.json allows
// none.
grpc.experimental.registerResolver(
  SCHEME,
  class {
    readonly updateResolution: () => void;
    readonly destroy: () => void;

    constructor(_: unknown, listener: grpc.experimental.ResolverListener, options: grpc.ChannelOptions) {
      const endpoints = grpc.experimental.statusOrFromValue([{ addresses: [options[SCHEME]] }]);
      let told = false;
      this.destroy = () => {
        told = false;
      };
      this.updateResolution = () => {
        if (!told) process.nextTick(listener, endpoints, {}, null, "");
        told = true;
      };
    }

    static getDefaultAuthority(target: { path: string }): string {
      return target.path;
    }
  },
);

export class Channel {
  readonly #client: grpc.Client;
  readonly #sockets = new AbortController();
  #calls = 0;
  #connecting: NodeJS.Timeout | undefined;
  closed = false;

  /** `address` is one that `place` stands for. */
  constructor(place: Place, address: string, tls: SecureContext | undefined) {
    const credentials = tls
      ? grpc.credentials.createFromSecureContext(tls, {
          checkServerIdentity: (_, certificate) => checkServerIdentity(place.host, certificate),
        })
      : grpc.credentials.createInsecure();
    this.#client = new grpc.Client(`${SCHEME}:${SCHEME}`, credentials, {
      [SCHEME]: { host: address, port: place.port, signal: this.#sockets.signal },
      "grpc.default_authority": hostAndPort(place.host.replace(/%.*/, ""), place.port),
      // This goes into the handshake, where Node takes no address (https://nodejs.org/api/deprecations.html#DEP0123).
      "grpc.ssl_target_name_override": isIP(place.host) ? "unnamed.invalid" : place.host,
      "grpc.enable_retries": 0,
      "grpc.enable_channelz": 0,
      // Proxies are for the world outside.
      "grpc.enable_http_proxy": 0,
      // Else a new channel would get the old connection.
      "grpc.use_local_subchannel_pool": 1,
      "grpc.initial_reconnect_backoff_ms": 100,
      "grpc.max_reconnect_backoff_ms": 800,
      "grpc.max_receive_message_length": REPLY_BYTES_MAX + (1 << 20),
      "grpc-node.flow_control_window": 1 << 20,
    });
  }

  unary<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
    call: Call,
  ): Promise<MessageShape<R> | Failure> {
    return new Promise((resolve) => {
      const sent = this.#client.makeUnaryRequest(...parameters(method, request, call), (error, reply) => {
        end();
        resolve(error ? Failure.of(error) : (reply as MessageShape<R>));
      });
      const end = this.#begin(sent, call);
    });
  }

  /** Replies, and last a failure if there is one. The node has to wait while nobody takes them. */
  async *stream<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
    call: Call,
  ): AsyncGenerator<MessageShape<R> | Failure, undefined> {
    const sent = this.#client.makeServerStreamRequest(...parameters(method, request, call));
    // Also for the error that cancelling brings after the loop has ended.
    sent.on("error", () => {});
    sent.once("status", this.#begin(sent, call));
    try {
      yield* sent;
    } catch (error) {
      yield Failure.of(error as grpc.ServiceError);
    } finally {
      sent.cancel();
    }
  }

  /** Calls that are under way go on. */
  close(): void {
    if (!this.closed) this.#client.close();
    this.closed = true;
    if (this.#calls === 0) this.#sockets.abort();
  }

  /** Returns what is to be called at the end of the call. */
  #begin(sent: { cancel(): void }, call: Call): () => void {
    this.#calls++;
    const forget = onAbort(call.signal, () => sent.cancel());
    return () => {
      forget();
      this.#calls--;
      if (this.closed) this.close();
      else if (this.#isConnecting()) {
        this.#connecting ??= setTimeout(() => {
          this.#connecting = undefined;
          if (this.#isConnecting()) this.close();
        }, CONNECT_MS).unref();
      }
    };
  }

  #isConnecting(): boolean {
    const state = this.#client.getChannel().getConnectivityState(false);
    return state === grpc.connectivityState.CONNECTING || state === grpc.connectivityState.TRANSIENT_FAILURE;
  }
}

function parameters<Q extends DescMessage, R extends DescMessage>(
  method: Method<Q, R>,
  request: MessageInitShape<Q>,
  { headers, timeoutMs }: Call,
) {
  const metadata = new grpc.Metadata();
  for (const [name, value] of Object.entries(headers)) metadata.set(name, value);
  return [
    `/dynamo.v1.KeyValue/${method.name}`,
    (bytes: Uint8Array) => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length),
    (bytes: Buffer) => fromBinary(method.output, bytes),
    toBinary(method.input, create(method.input, request)),
    metadata,
    { deadline: Date.now() + Math.ceil(timeoutMs) },
  ] as const;
}
