// A watch: reconnects after failures, and delivers only changes that the caller has not seen. It reads only while the
// caller waits, so a slow caller applies backpressure and is never mistaken for an unresponsive node.

import { status as Code } from "@grpc/grpc-js";
import { onAbort, wait } from "./abort.js";
import { REPLY_BYTES_MAX } from "./channel.js";
import { clearTimeout, clock, setImmediate, setTimeout } from "./clock.js";
import { foundOut, nameOut } from "./convert.js";
import { Invalid, Unavailable } from "./errors.js";
import { Failure } from "./failure.js";
import { Found } from "./found.js";
import { type Changed, KeyValue, type WatchEvent } from "./kv_pb.js";
import type { Node } from "./nodes.js";
import { NO_ADDRESS_MS, Operation, PAUSE_MAX_MS, PAUSE_MIN_MS, type Settings } from "./operation.js";
import { find } from "./reads.js";
import type { Alive, Change, Watch } from "./types.js";

/** Watches that lose the same node within this window count as one failure. */
const FAILURE_WINDOW_MS = 1000;
/** The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys. */
const TOO_LARGE_PAUSE_MIN_MS = 250;
const TOO_LARGE_PAUSE_MAX_MS = 30_000;

/** Follows a key or a prefix until the signal aborts. */
class Follower {
  alive: Alive = { followed: 0, replicas: 0 };
  /** The digests of the keys that were delivered as present. */
  readonly #digests = new Map<string, bigint>();
  /** Failed attempts since the last Ready. */
  readonly #attemptsByNode = new Map<Node, number>();
  #pauseMs = PAUSE_MIN_MS;
  #tooLargePauseMs = TOO_LARGE_PAUSE_MIN_MS;
  #hasDelivered = false;
  #isReady = false;
  #hasRetriedDenial = false;

  constructor(
    private readonly settings: Settings,
    private readonly target: { case: "key" | "prefix"; value: Uint8Array },
    private readonly signal: AbortSignal,
  ) {}

  async *changes(): AsyncGenerator<Change, undefined> {
    const { nodes, router, closing } = this.settings.shared;
    const operation = this.#operation(this.target.value);
    if (closing.signal.aborted) throw new Invalid("the client is closed", operation.details());
    for (let attempts = 0; !this.signal.aborted;) {
      const headers = operation.headers();
      const { attemptTimeoutMs } = this.settings;
      router.onAttempt(headers.authorization, attemptTimeoutMs);
      const fallbacks = router.binding.canWatchAtMembers
        ? router.fallbackNodes(this.#attemptsByNode, headers.authorization, attemptTimeoutMs)
        : [];
      const node = nodes.choose(this.#attemptsByNode, fallbacks);
      if (!node) {
        await wait(NO_ADDRESS_MS, this.signal, nodes.nextLookup);
        continue;
      }
      attempts++;
      const failure = yield* this.#follow(node, headers);
      if (this.signal.aborted) return;
      this.#attemptsByNode.set(node, (this.#attemptsByNode.get(node) ?? 0) + 1);
      if (failure.isForeignCluster) router.binding.onForeignEndpoint(node);
      if (!failure.isFromNode) nodes.eject(node, clock.now() - FAILURE_WINDOW_MS, failure.isTimeout);
      const details = { ...operation.details(), reason: failure.reason, node: String(node), attempts };
      if (failure.reason === "WATCH_TOO_LARGE" && this.#isReady) {
        // The watch has fitted before, so other clients' watches may be the cause.
        process.emitWarning(new Unavailable(`${failure.message}; the watch keeps trying`, details));
        await wait(this.#tooLargePauseMs, this.signal);
        this.#tooLargePauseMs = Math.min(this.#tooLargePauseMs * 2, TOO_LARGE_PAUSE_MAX_MS);
        continue;
      }
      if (failure.isDenial && !this.#hasRetriedDenial && nodes.recoverFromDenial()) {
        this.#hasRetriedDenial = true;
        // The endpoints have the new credentials first.
        this.#attemptsByNode.clear();
      } else if (!failure.isRetryable) throw new failure.errorClass(failure.message, details);
      await wait(Math.random() * this.#pauseMs, this.signal);
      this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSE_MAX_MS);
    }
  }

  /** Yields the new changes of one stream, and returns the failure that ended it. */
  async *#follow(node: Node, headers: Record<string, string>): AsyncGenerator<Change, Failure> {
    const { bucket, shared } = this.settings;
    const request = { bucket, what: this.target, replyBytesMax: REPLY_BYTES_MAX, resume: this.#hasDelivered };
    const stream = new AbortController();
    const unsubscribe = onAbort(this.signal, () => stream.abort());
    const { binding } = shared.router;
    const { moves } = binding;
    const call = binding.withCluster({ headers, timeoutMs: Infinity, signal: stream.signal });
    const events = shared.nodes.channel(node).stream(KeyValue.method.watch, request, call);
    const missingKeys = new Set(this.#digests.keys());
    try {
      for (;;) {
        const next = await this.#next(events);
        if (next instanceof Failure) return next;
        // The reason keeps the node from being ejected.
        if (binding.moves !== moves) return new Failure(Code.UNAVAILABLE, "", "MOVED");
        shared.nodes.onResponse(node);
        const { event } = next;
        if (event.case === "alive") {
          this.alive = { followed: event.value.followed, replicas: event.value.replicas };
          if (node.isMember) this.#checkCluster();
        } else if (event.case === "changed") {
          const key = nameOut(event.value.key);
          missingKeys.delete(key);
          const found = await this.#deduplicate(key, event.value);
          if (found) yield { type: "changed", key, found };
        } else if (event.case === "ready") {
          yield* this.#finishSnapshot(missingKeys);
        }
      }
    } catch (error) {
      // The omitted siblings cannot be read now. The next stream sends their key again.
      if (error instanceof Unavailable || this.signal.aborted) return new Failure(Code.UNAVAILABLE, "", "LEFT_OUT");
      throw error;
    } finally {
      this.alive = { ...this.alive, followed: 0 };
      unsubscribe();
      stream.abort();
    }
  }

  /** Starts a check if one is due. A switch of the endpoints does not end a stream from a member. */
  #checkCluster(): void {
    const { shared, attemptTimeoutMs } = this.settings;
    shared.nodes.refreshIfDue();
    try {
      const token = shared.nodes.credentials?.token();
      shared.router.onAttempt(token ? `Bearer ${token}` : undefined, attemptTimeoutMs);
    } catch {
      // An unreadable token does not affect the open stream. The next heartbeat reads the token again.
    }
  }

  #next(events: AsyncGenerator<WatchEvent | Failure, undefined>): Promise<WatchEvent | Failure> {
    return new Promise((resolve, reject) => {
      // If the event loop was blocked, pending network input is processed before the immediate runs.
      const onTimeout = () => setImmediate(resolve, new Failure(Code.DEADLINE_EXCEEDED, "no heartbeat"));
      const timer = setTimeout(onTimeout, this.settings.silenceMs);
      events
        .next()
        .then(({ value }) => resolve(value ?? new Failure(Code.UNAVAILABLE, "the stream has ended")), reject)
        .finally(() => clearTimeout(timer));
    });
  }

  /** Returns the state of the key, or undefined if it was already delivered. */
  async #deduplicate(key: string, changed: Changed): Promise<Found | undefined> {
    if (!changed.found) return undefined;
    const received = foundOut(this.settings.bucket, changed.key, changed.found);
    if ((received.exists || changed.found.leftOut) && this.#digests.get(key) === changed.digest) return undefined;
    const found = changed.found.leftOut ? await find(this.#operation(changed.key)) : received;
    if (!found.exists) return this.#digests.delete(key) ? found : undefined;
    this.#digests.set(key, changed.digest);
    this.#hasDelivered = true;
    return found;
  }

  /** Ends a stream's initial snapshot. Known keys that were missing from it have been deleted. */
  *#finishSnapshot(missingKeys: Set<string>): Generator<Change> {
    this.#pauseMs = PAUSE_MIN_MS;
    this.#tooLargePauseMs = TOO_LARGE_PAUSE_MIN_MS;
    this.#attemptsByNode.clear();
    this.#hasRetriedDenial = false;
    const absent = (key: string): Change => {
      return { type: "changed", key, found: new Found({ bucket: this.settings.bucket, key }) };
    };
    const first = !this.#isReady;
    this.#isReady = true;
    if (this.target.case === "key" && !this.#hasDelivered) yield absent(nameOut(this.target.value));
    this.#hasDelivered = true;
    for (const key of missingKeys) if (this.#digests.delete(key)) yield absent(key);
    missingKeys.clear();
    if (first) yield { type: "ready" };
  }

  #operation(key: Uint8Array): Operation {
    return new Operation(this.settings, this.target.case === "key" ? "watch" : "watch_prefix", key, this.signal);
  }
}

/** Starts a watch. `select` maps each change to the item to deliver, or to undefined to skip it. */
export function watch<T>(
  settings: Settings,
  target: { case: "key" | "prefix"; value: Uint8Array },
  signal: AbortSignal | undefined,
  select: (change: Change) => T | undefined,
): Watch<T> {
  // A suspended async generator cannot be closed directly, so the signal aborts the operation that it awaits.
  const end = new AbortController();
  const close = () => end.abort();
  const follower = new Follower(settings, target, end.signal);

  async function* deliver(): AsyncGenerator<T, undefined> {
    signal?.throwIfAborted();
    const unsubscribe = [signal, settings.shared.closing.signal].map((one) => onAbort(one, close));
    onAbort(end.signal, () => {
      for (const remove of unsubscribe) remove();
    });
    try {
      for await (const change of follower.changes()) {
        const item = select(change);
        if (item !== undefined && !end.signal.aborted) yield item;
        if (end.signal.aborted) break;
      }
      signal?.throwIfAborted();
    } finally {
      close();
    }
  }

  const iterator = deliver();
  return {
    get alive() {
      return end.signal.aborted ? { ...follower.alive, followed: 0 } : follower.alive;
    },
    close,
    next: () => iterator.next(),
    return() {
      close();
      return iterator.return(undefined);
    },
    [Symbol.asyncIterator]() {
      return this;
    },
    async [Symbol.asyncDispose]() {
      close();
    },
  };
}
