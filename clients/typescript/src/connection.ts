// A gRPC connection to a member that does not keep the process running.
//
// It uses node:http2 directly, because grpc-js keeps the process running while any call is open, and has no setting to
// change that (addActiveCall in transport.ts).

import http2, { type ClientHttp2Session, type ClientHttp2Stream, type IncomingHttpHeaders } from "node:http2";
import net from "node:net";
import { unescape as unescapePercents } from "node:querystring";
import tls, { type SecureContext } from "node:tls";
import { status as Code } from "@grpc/grpc-js";
import { CONNECT_MS, pathOf, RECEIVE_BYTES_MAX, WINDOW_BYTES } from "./channel.js";
import { clearTimeout, setImmediate, setTimeout } from "./clock.js";
import { type Endpoint, hostAndPort, messageOf } from "./config.js";
import { Failure } from "./failure.js";
import { Deframer } from "./framing.js";

/** A message of a stream can hold a response of the maximum size along with others. */
const MESSAGE_BYTES_MAX = 2 * RECEIVE_BYTES_MAX;
/** The time that a node gets to close the connection in an orderly way. */
const CLOSE_MS = 2000;

export interface CallListener {
  /** An exception fails the call. */
  onMessage(message: Buffer): void;
  /** Called once and asynchronously, without a failure if the status is OK. */
  onEnd(failure: Failure | undefined): void;
}

export class Connection {
  readonly #socket: net.Socket;
  readonly #session: ClientHttp2Session;

  /**
   * Connects to `ip`, or resolves the endpoint's host if `ip` is empty. The certificate must match the endpoint's host.
   * `onClosing` is called, perhaps several times, once the connection accepts no new calls.
   */
  constructor(endpoint: Endpoint, ip: string, secureContext: SecureContext | undefined, onClosing: () => void) {
    const [host, port] = [ip || endpoint.host, endpoint.port];
    // The zone of an IPv6 address is not part of its name, and a TLS server name must not be an IP address.
    const name = endpoint.host.replace(/%.*/, "");
    const socket = secureContext
      ? tls.connect({
          host,
          port,
          secureContext,
          ALPNProtocols: ["h2"],
          rejectUnauthorized: true,
          checkServerIdentity: (_, certificate) => tls.checkServerIdentity(name, certificate),
          ...(net.isIP(name) ? {} : { servername: name }),
        })
      : net.connect({ host, port });
    this.#socket = socket;
    // A pending connect() keeps the process running even if its socket is unreferenced, so its time is limited.
    const connecting = setTimeout(() => socket.connecting && this.destroy(), CONNECT_MS).unref();
    // Node replaces the socket's handle for each address of a host name.
    socket.unref().once("connect", () => {
      clearTimeout(connecting);
      socket.unref();
    });
    this.#session = http2.connect(`${secureContext ? "https" : "http"}://${hostAndPort(name, port)}`, {
      createConnection: () => socket,
      settings: { enablePush: false, initialWindowSize: WINDOW_BYTES },
      // Above the default of 10 MB, Node would reject new calls while large values wait to be sent.
      maxSessionMemory: Number.MAX_SAFE_INTEGER,
    });
    this.#session.once("connect", (session) => session.destroyed || session.setLocalWindowSize(WINDOW_BYTES));
    for (const event of ["goaway", "error", "close"]) this.#session.on(event, onClosing);
  }

  /** Starts a call, to which the caller writes framed messages. Returns undefined if the connection is closed. */
  call(method: string, metadata: Record<string, string>, listener: CallListener): ClientHttp2Stream | undefined {
    let stream: ClientHttp2Stream;
    try {
      const headers = {
        ":method": "POST",
        ":path": pathOf(method),
        "content-type": "application/grpc",
        te: "trailers",
      };
      stream = this.#session.request({ ...headers, ...metadata });
    } catch {
      process.nextTick(() => listener.onEnd(new Failure(Code.UNAVAILABLE, "the connection is closed")));
      return undefined;
    }
    const deframer = new Deframer(MESSAGE_BYTES_MAX);
    let status: IncomingHttpHeaders | undefined;
    let problem = "the connection was lost";
    let hasEnded = false;
    const onHeaders = (headers: IncomingHttpHeaders) => {
      if (headers["grpc-status"] !== undefined) status = headers;
    };
    const end = () => {
      if (hasEnded) return;
      hasEnded = true;
      // The node can end a call whose request is still open.
      stream.close();
      listener.onEnd(status ? failureOf(status) : new Failure(Code.UNAVAILABLE, problem, "", "unknown"));
    };
    stream.on("response", onHeaders).on("trailers", onHeaders).on("end", end).on("close", end);
    stream.on("error", (error) => {
      problem = messageOf(error);
    });
    stream.on("data", (chunk: Buffer) => {
      try {
        for (const message of deframer.push(chunk)) listener.onMessage(message);
      } catch (error) {
        status = undefined;
        stream.destroy(error as Error);
      }
    });
    return stream;
  }

  /** Closes the connection once its calls have ended, or after a grace period. */
  close(): void {
    // Node sends GOAWAY ahead of data that is still queued, such as the end of a stream.
    setImmediate(() => this.#session.close());
    setTimeout(() => this.destroy(), CLOSE_MS).unref();
  }

  destroy(): void {
    this.#session.destroy();
    // The session would wait for its pending writes, which a frozen node never accepts.
    this.#socket.destroy();
  }
}

function failureOf(trailers: IncomingHttpHeaders): Failure | undefined {
  const text = (name: string) => String(trailers[name] ?? "");
  const code = Number(text("grpc-status"));
  if (code === Code.OK) return undefined;
  const message = unescapePercents(text("grpc-message"));
  return Failure.fromTrailers(
    code in Code ? code : Code.UNKNOWN,
    message,
    text("dynamo-reason"),
    text("dynamo-outcome"),
  );
}
