// A watch: one stream after the other, of which the caller is told only what is new. It reads only while its caller
// waits, so a slow caller holds the node back, and is never taken for a silent one.

import { status as Code } from "@grpc/grpc-js";
import { onAbort, wait } from "./abort.js";
import { REPLY_BYTES_MAX } from "./channel.js";
import { foundOut, nameOut } from "./convert.js";
import { Invalid, Unavailable } from "./errors.js";
import { Failure } from "./failure.js";
import { Found } from "./found.js";
import { type Changed, KeyValue, type WatchEvent } from "./kv_pb.js";
import type { Node } from "./nodes.js";
import { NO_ADDRESS_MS, Operation, PAUSE_MAX_MS, PAUSE_MIN_MS, type Settings } from "./operation.js";
import { find } from "./reads.js";
import type { Alive, Change, Watch } from "./types.js";

/** Watches that lose a node within so long of each other count as one failure. */
const SAME_MS = 1000;
/** The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys. */
const TOO_LARGE_PAUSE_MIN_MS = 250;
const TOO_LARGE_PAUSE_MAX_MS = 30_000;

/** Follows a key or a prefix until the signal aborts. */
class Follower {
  alive: Alive = { followed: 0, replicas: 0 };
  /** Of the keys that were told as present. */
  readonly #digests = new Map<string, bigint>();
  /** Since the last Ready. */
  readonly #asked = new Map<Node, number>();
  #pauseMs = PAUSE_MIN_MS;
  #tooLargePauseMs = TOO_LARGE_PAUSE_MIN_MS;
  #told = false;
  #ready = false;

  constructor(
    private readonly settings: Settings,
    private readonly what: { case: "key" | "prefix"; value: Uint8Array },
    private readonly signal: AbortSignal,
  ) {}

  async *changes(): AsyncGenerator<Change, undefined> {
    const { nodes, closing } = this.settings.shared;
    const operation = this.#operation(this.what.value);
    if (closing.signal.aborted) throw new Invalid("the client is closed", operation.details());
    for (let attempts = 0; !this.signal.aborted; ) {
      const node = nodes.choose(this.#asked);
      if (!node) {
        await wait(NO_ADDRESS_MS, this.signal, nodes.news);
        continue;
      }
      attempts++;
      const failure = yield* this.#follow(node, operation.headers());
      if (this.signal.aborted) return;
      this.#asked.set(node, (this.#asked.get(node) ?? 0) + 1);
      if (!failure.answered) nodes.putAside(node, performance.now() - SAME_MS, failure.silent);
      const details = { ...operation.details(), reason: failure.reason, node: String(node), attempts };
      if (failure.reason === "WATCH_TOO_LARGE" && this.#ready) {
        // The watch has fitted before, so other clients' watches may be the cause.
        process.emitWarning(new Unavailable(`${failure.message}; the watch keeps trying`, details));
        await wait(this.#tooLargePauseMs, this.signal);
        this.#tooLargePauseMs = Math.min(this.#tooLargePauseMs * 2, TOO_LARGE_PAUSE_MAX_MS);
        continue;
      }
      // That is a node of an older release. Another may be newer.
      const older = failure.code === Code.UNIMPLEMENTED;
      if (older ? nodes.all.every((one) => this.#asked.has(one)) : !failure.momentary) {
        throw new failure.kind(failure.message, details);
      }
      await wait(Math.random() * this.#pauseMs, this.signal);
      this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSE_MAX_MS);
    }
  }

  /** What is new on one stream; returns why that has ended. */
  async *#follow(node: Node, headers: Record<string, string>): AsyncGenerator<Change, Failure> {
    const { bucket, shared } = this.settings;
    const request = { bucket, what: this.what, replyBytesMax: REPLY_BYTES_MAX };
    const stream = new AbortController();
    const forget = onAbort(this.signal, () => stream.abort());
    const call = { headers, timeoutMs: Infinity, signal: stream.signal };
    const events = shared.nodes.channel(node).stream(KeyValue.method.watch, request, call);
    const unnamed = new Set(this.#digests.keys());
    try {
      for (;;) {
        const next = await this.#next(events);
        if (next instanceof Failure) return next;
        shared.nodes.answered(node);
        const { event } = next;
        if (event.case === "alive") {
          this.alive = { followed: event.value.followed, replicas: event.value.replicas };
        } else if (event.case === "changed") {
          const key = nameOut(event.value.key);
          unnamed.delete(key);
          const found = await this.#news(key, event.value);
          if (found) yield { type: "changed", key, found };
        } else if (event.case === "ready") {
          yield* this.#complete(unnamed);
        }
      }
    } catch (error) {
      // Values that were left out cannot be read now. The next stream names their key again.
      if (error instanceof Unavailable || this.signal.aborted) return new Failure(Code.UNAVAILABLE, "", "LEFT_OUT");
      throw error;
    } finally {
      this.alive = { ...this.alive, followed: 0 };
      forget();
      stream.abort();
    }
  }

  #next(events: AsyncGenerator<WatchEvent | Failure, undefined>): Promise<WatchEvent | Failure> {
    return new Promise((resolve, reject) => {
      // If this process was busy, what has arrived meanwhile is read before an immediate runs.
      const silent = () => setImmediate(resolve, new Failure(Code.DEADLINE_EXCEEDED, "the node is silent"));
      const timer = setTimeout(silent, this.settings.silenceMs);
      events
        .next()
        .then(({ value }) => resolve(value ?? new Failure(Code.UNAVAILABLE, "the stream has ended")), reject)
        .finally(() => clearTimeout(timer));
    });
  }

  /** What the key holds, unless the caller knows that. */
  async #news(key: string, changed: Changed): Promise<Found | undefined> {
    if (!changed.found) return undefined;
    const told = foundOut(this.settings.bucket, changed.key, changed.found);
    if ((told.exists || changed.found.leftOut) && this.#digests.get(key) === changed.digest) return undefined;
    const found = changed.found.leftOut ? await find(this.#operation(changed.key)) : told;
    if (!found.exists) return this.#digests.delete(key) ? found : undefined;
    this.#digests.set(key, changed.digest);
    this.#told = true;
    return found;
  }

  /** A stream has named all that is there. */
  *#complete(unnamed: Set<string>): Generator<Change> {
    this.#pauseMs = PAUSE_MIN_MS;
    this.#tooLargePauseMs = TOO_LARGE_PAUSE_MIN_MS;
    this.#asked.clear();
    const absent = (key: string): Change => {
      return { type: "changed", key, found: new Found({ bucket: this.settings.bucket, key }) };
    };
    const first = !this.#ready;
    this.#ready = true;
    if (this.what.case === "key" && !this.#told) yield absent(nameOut(this.what.value));
    this.#told = true;
    for (const key of unnamed) if (this.#digests.delete(key)) yield absent(key);
    unnamed.clear();
    if (first) yield { type: "ready" };
  }

  #operation(key: Uint8Array): Operation {
    return new Operation(this.settings, this.what.case === "key" ? "watch" : "watch_prefix", key, this.signal);
  }
}

/** `show` makes of a change what the caller is told, if anything. */
export function watch<T>(
  settings: Settings,
  what: { case: "key" | "prefix"; value: Uint8Array },
  signal: AbortSignal | undefined,
  show: (change: Change) => T | undefined,
): Watch<T> {
  // An async generator cannot be ended while it waits, but by what it waits for.
  const end = new AbortController();
  const close = () => end.abort();
  const follower = new Follower(settings, what, end.signal);

  async function* tell(): AsyncGenerator<T, undefined> {
    signal?.throwIfAborted();
    const forget = [signal, settings.shared.closing.signal].map((one) => onAbort(one, close));
    onAbort(end.signal, () => {
      for (const one of forget) one();
    });
    try {
      for await (const change of follower.changes()) {
        const shown = show(change);
        if (shown !== undefined && !end.signal.aborted) yield shown;
        if (end.signal.aborted) break;
      }
      signal?.throwIfAborted();
    } finally {
      close();
    }
  }

  const told = tell();
  return {
    get alive() {
      return end.signal.aborted ? { ...follower.alive, followed: 0 } : follower.alive;
    },
    close,
    next: () => told.next(),
    return() {
      close();
      return told.return(undefined);
    },
    [Symbol.asyncIterator]() {
      return this;
    },
    async [Symbol.asyncDispose]() {
      close();
    },
  };
}
