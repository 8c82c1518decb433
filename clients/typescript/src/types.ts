import type { DynamoError } from "./errors.js";
import type { Found } from "./found.js";

export type Key = string | Uint8Array;
export type Value = string | Uint8Array;

/** What becomes of writes that did not see each other. */
export type Policy = "siblings" | "lww" | "counter" | "set" | "map" | "flag" | "register";

/** A number of replicas. */
export type Replicas = number | "one" | "quorum" | "all";

/** Tunable consistency. A field that is not given keeps the client's setting, or else the bucket's. */
export interface Quorum {
  /** Replicas that must answer a read. */
  r?: Replicas | undefined;
  /** Replicas that must acknowledge a write. */
  w?: Replicas | undefined;
  /** Primaries, as opposed to fallback nodes, that must answer a read. */
  pr?: Replicas | undefined;
  /** Primaries that must acknowledge a write. */
  pw?: Replicas | undefined;
  /** Replicas that must have synced a write to disk. */
  dw?: Replicas | undefined;
}

export interface Options {
  quorum?: Quorum | undefined;
  /** `default` if not given. */
  bucket?: string | undefined;
  /** A call takes at most so long. 2000 if not given. */
  timeoutMs?: number | undefined;
  /** A node that is silent for so long, or for half of `timeoutMs`, is passed over. 500 if not given. */
  attemptTimeoutMs?: number | undefined;
  /** A watch leaves a node that is silent for so long. Nodes speak every 2 s. 6000 if not given. */
  silenceMs?: number | undefined;
}

export interface ClientOptions extends Options {
  /** `HOST:PORT`, several with commas. If not given, `DYNAMO_ENDPOINT` says it, or the folder of credentials. */
  endpoint?: string | undefined;
  /** A folder. If not given, `DYNAMO_CREDENTIALS`, or in a pod `/var/run/dynamo`. */
  credentials?: string | undefined;
}

export interface CallOptions {
  /** Ends the call at once, which rejects with the signal's reason. A write may have been carried out by then. */
  signal?: AbortSignal | undefined;
}

export interface WriteOptions extends CallOptions {
  /** The value is gone after so many milliseconds. If not given, the bucket says how long it stays. */
  ttlMs?: number | undefined;
}

export interface PutOptions extends WriteOptions {
  /** Replaces exactly this: what others have written since stays beside the new value. */
  seen?: Found | undefined;
}

export interface CountOptions extends CallOptions {
  /** The error of the call to retry. Deduplicated within the coordinator's last 256 updates of the key. */
  again?: DynamoError | undefined;
}

/** A number that many can add to at once. Beyond 2^53 it is rounded; `Found.data` has it exactly. */
export interface Counter {
  /** Adds 1, or `by`, and returns the coordinator's view of the counter. Concurrent calls can get the same number. */
  add(by?: number | bigint, options?: CountOptions): Promise<number>;
  get(options?: CallOptions): Promise<number>;
}

/** A set that many can change at once. */
export interface SharedSet {
  add(members: Key | Iterable<Key>, options?: CallOptions): Promise<void>;
  /** Who adds a member at the same time wins. */
  remove(members: Key | Iterable<Key>, options?: CallOptions): Promise<void>;
  members(options?: CallOptions): Promise<Set<string>>;
}

/** What a watch of a prefix tells. `ready` comes once: all that was there at the start has been told. */
export type Change = { type: "changed"; key: string; found: Found } | { type: "ready" };

/** Of how many replicas a watch hears the changes. `followed` is 0 while it is not connected. */
export interface Alive {
  readonly followed: number;
  readonly replicas: number;
}

/** Changes, for `for await`. Leaving the loop ends the watch. Until then it keeps the process running. */
export interface Watch<T> extends AsyncIterableIterator<T>, AsyncDisposable {
  /** As last heard while the caller waited for a change. */
  readonly alive: Alive;
  next(): Promise<IteratorResult<T, undefined>>;
  /** Ends the watch at once. A loop over it ends without an error. */
  close(): void;
}
