import type { DynamoError } from "./errors.js";
import type { Found, MapValue } from "./found.js";

export type Key = string | Uint8Array;
export type Value = string | Uint8Array;

/** A bucket's conflict resolution rule for concurrent writes. */
export type Policy = "siblings" | "lww" | "counter" | "set" | "map" | "flag" | "register";

/** A number of replicas. */
export type Replicas = number | "one" | "quorum" | "all";

/** Tunable consistency. An omitted field keeps the client's setting, or else the bucket's. */
export interface Quorum {
  /** Replicas that must respond to a read. */
  r?: Replicas | undefined;
  /** Replicas that must acknowledge a write. */
  w?: Replicas | undefined;
  /** Primaries, as opposed to fallback nodes, that must respond to a read. */
  pr?: Replicas | undefined;
  /** Primaries that must acknowledge a write. */
  pw?: Replicas | undefined;
  /** Replicas that must have synced a write to disk. */
  dw?: Replicas | undefined;
}

export interface Options {
  quorum?: Quorum | undefined;
  /** Default: `default`. */
  bucket?: string | undefined;
  /** The timeout of a call, including retries; for batches and `update`, of each chunk or round. Default: 2000. */
  timeoutMs?: number | undefined;
  /** The timeout of one attempt before failover to another node, at most half of `timeoutMs`. Default: 500. */
  attemptTimeoutMs?: number | undefined;
  /** A watch reconnects after this long without an event. Nodes send a heartbeat every 2 s. Default: 6000. */
  silenceMs?: number | undefined;
}

export interface ClientOptions extends Options {
  /** `HOST:PORT`, or a comma-separated list. Default: `DYNAMO_ENDPOINT`, or the credentials' `endpoint` file. */
  endpoint?: string | undefined;
  /** The credentials directory. Default: `DYNAMO_CREDENTIALS`, or `/var/run/dynamo` if it exists. */
  credentials?: string | undefined;
  /** Whether single-key requests go directly to their key's replicas, if reachable. Default: `DYNAMO_ROUTING`, or on. */
  routing?: boolean | undefined;
  /** The client's zone. Routed requests prefer a replica there. Default: `DYNAMO_ZONE`. */
  zone?: string | undefined;
  /** Whether a slow routed request is also sent to a second replica. Default: `DYNAMO_HEDGING`, or on. */
  hedging?: boolean | undefined;
  /** Declares all requests as background work, which nodes slow down in favour of other clients. Default: off. */
  background?: boolean | undefined;
}

/** A snapshot of a client's routing state. */
export interface Status {
  /** The UUID of the client's cluster. Empty until a node has reported it. */
  readonly cluster: string;
  /** The client's zone, or an empty string. */
  readonly zone: string;
  /** The ids of the ring's members. Empty without a ring. */
  readonly members: readonly string[];
  /** The ids of the members to which the client has a ready stream. */
  readonly connected: readonly string[];
}

export interface CallOptions {
  /** Cancels the call, which rejects with the signal's reason. A write may already have been applied. */
  signal?: AbortSignal | undefined;
}

export interface WriteOptions extends CallOptions {
  /** The time to live in milliseconds, counted from this write. Default: the bucket's TTL. */
  ttlMs?: number | undefined;
}

/** Without either TTL, the bucket's TTL restarts; if the bucket has none, the value keeps its expiry. */
export interface UpdateOptions extends WriteOptions {
  /** A TTL that applies only if this write creates the value; an existing value keeps its expiry. Excludes `ttlMs`. */
  initialTtlMs?: number | undefined;
}

export interface PutOptions extends WriteOptions {
  /** The read whose values to replace. Values written since then stay as siblings. */
  seen?: Found | undefined;
}

export interface GetAndTouchOptions extends WriteOptions {
  ttlMs: number;
  /** Skips the write if it would move the expiry by less than this share of `ttlMs`. Less than 1. Default: 0. */
  tolerance?: number | undefined;
}

export interface CountOptions extends UpdateOptions {
  /** The error of the call to retry. Nodes deduplicate retries for up to 60 s after the first attempt. */
  again?: DynamoError | undefined;
}

export interface WindowOptions extends Pick<CountOptions, "signal" | "again"> {
  /** The length of the window, which starts when the counter is created. */
  windowMs: number;
}

export interface WindowCount {
  /** The counter's value after the increment. */
  readonly count: number;
  /** The time until the counter expires. It is the whole window if the node does not report an expiry. */
  readonly remainingMs: number;
}

export interface LockOptions {
  /** Ends the wait, or aborts the signal of the callback. The lock is released in both cases. */
  signal?: AbortSignal | undefined;
  /** How long to wait while the lock is held or the cluster is unavailable. 0 tries once. Default: 60000. */
  timeoutMs?: number | undefined;
  /** How long the lock outlives a crashed holder, from a second to a day. Default: 15000. */
  ttlMs?: number | undefined;
}

/** A held lock. */
export interface Lock {
  /** The fencing token, which is greater than that of every earlier holder. */
  readonly token: number;
  /** Aborts with the call's signal, and when renewals have failed for two thirds of the TTL or the key has changed. */
  readonly signal: AbortSignal;
}

/** A counter CRDT: concurrent increments add up. Results are rounded beyond 2^53; `Found.data` is exact. */
export interface Counter {
  /** Adds 1, or `by`, and returns the coordinator's view of the counter. Concurrent calls can get the same number. */
  add(by?: number | bigint, options?: CountOptions): Promise<number>;
  /** Like `add` with `windowMs` as `initialTtlMs`, for a rate limiter. Also returns the rest of the window. */
  addInWindow(by: number | bigint, options: WindowOptions): Promise<WindowCount>;
  /** Returns 0 if the key is absent. */
  get(options?: CallOptions): Promise<number>;
}

/** A set CRDT: an addition wins against a concurrent removal. */
export interface SharedSet {
  add(members: Key | Iterable<Key>, options?: UpdateOptions): Promise<void>;
  /** Reads the set, and removes the additions that the read saw. */
  remove(members: Key | Iterable<Key>, options?: CallOptions): Promise<void>;
  members(options?: CallOptions): Promise<Set<string>>;
}

/** A boolean CRDT: an enable wins against a concurrent disable. */
export interface Flag {
  enable(options?: UpdateOptions): Promise<void>;
  disable(options?: CallOptions): Promise<void>;
  /** Returns false if the key is absent. */
  get(options?: CallOptions): Promise<boolean>;
}

/** A single value: the last write wins, by the nodes' clocks. */
export interface Register {
  set(value: Value, options?: UpdateOptions): Promise<void>;
  /** Returns null if the key is absent. */
  get(options?: CallOptions): Promise<Uint8Array | null>;
}

/** One operation on a map field. `add` and `discard` change a set; `remove` removes all fields with this name. */
export type MapChange = { field: Key } & (
  | { increment: number | bigint }
  | { add: Key | Iterable<Key> }
  | { discard: Key | Iterable<Key> }
  | { flag: boolean }
  | { register: Value }
  | { remove: true }
);

/** A map CRDT whose fields are counters, sets, flags and registers. */
export interface SharedMap {
  /** Returns empty dictionaries if the key is absent. */
  get(options?: CallOptions): Promise<MapValue>;
  /**
   * Applies up to 1,000 changes atomically and in order. Removals (`discard`, `remove` and `flag: false`) read the map
   * first, and affect only the writes that the read saw.
   */
  update(changes: Iterable<MapChange>, options?: CountOptions): Promise<void>;
  /** Adds 1, or `by`, to a counter field. */
  increment(field: Key, by?: number | bigint, options?: CountOptions): Promise<void>;
  /** Sets a register field. */
  set(field: Key, value: Value, options?: CountOptions): Promise<void>;
  /** Removes the fields of all types that have this name. */
  remove(field: Key, options?: CountOptions): Promise<void>;
}

/** An event of a prefix watch. `ready` is delivered once, at the end of the initial snapshot. */
export type Change = { type: "changed"; key: string; found: Found } | { type: "ready" };

/** The number of replicas that a watch receives changes from. `followed` is 0 while it is disconnected. */
export interface Alive {
  readonly followed: number;
  readonly replicas: number;
}

/** A stream of changes, for `for await`. Leaving the loop closes the watch. An open watch keeps the process running. */
export interface Watch<T> extends AsyncIterableIterator<T>, AsyncDisposable {
  /** The last heartbeat. It is updated only while the caller waits for a change. */
  readonly alive: Alive;
  next(): Promise<IteratorResult<T, undefined>>;
  /** Closes the watch immediately. A loop over it ends without an error. */
  close(): void;
}
