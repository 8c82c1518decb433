import * as batches from "./batches.js";
import { TIMER_MAX_MS } from "./clock.js";
import { resolveConfig, resolvePriority, resolveRouting } from "./config.js";
import {
  checkOptions,
  expiryIn,
  foundIn,
  isKey,
  itemsIn,
  nameIn,
  nameOut,
  toleranceIn,
  ttlIn,
  valueIn,
} from "./convert.js";
import { DynamoError, Invalid } from "./errors.js";
import { Found } from "./found.js";
import * as handles from "./handles.js";
import { ConcurrencyLimiter, RetryBudget } from "./limiter.js";
import { withLock } from "./lock.js";
import { Nodes } from "./nodes.js";
import { Operation, type Settings, type Shared } from "./operation.js";
import { quorumIn } from "./quorum.js";
import * as reads from "./reads.js";
import { errorHistories } from "./retries.js";
import { Router } from "./router.js";
import { traced } from "./tracing.js";
import type {
  CallOptions,
  Change,
  ClientOptions,
  Counter,
  Flag,
  GetAndTouchOptions,
  Key,
  Lock,
  LockOptions,
  Options,
  Policy,
  PutOptions,
  Register,
  SharedMap,
  SharedSet,
  Status,
  UpdateOptions,
  Value,
  Watch,
  WriteOptions,
} from "./types.js";
import * as updates from "./updates.js";
import { watch } from "./watch.js";
import * as writes from "./writes.js";

/** The timeouts for one part of a listing. A node reports its progress every half second. */
const LISTING = { timeoutMs: 10_000, attemptTimeoutMs: 2000 };
export const DEFAULTS = { bucket: "", timeoutMs: 2000, attemptTimeoutMs: 500, silenceMs: 6000 };
const CLIENT_OPTIONS = [...Object.keys(DEFAULTS), "quorum"];
const CONNECTION_OPTIONS = ["endpoint", "credentials", "routing", "zone", "hedging", "background"];
const TIMES = ["timeoutMs", "attemptTimeoutMs", "silenceMs"] as const;
const TTL = ["ttlMs"];
const EITHER_TTL = [...TTL, "initialTtlMs"];
/** The options of each operation, besides `signal`. */
const OPTIONS: Record<string, string[]> = {
  add: TTL,
  create: TTL,
  replace: TTL,
  touch: TTL,
  get_and_touch: [...TTL, "tolerance"],
  put_many: TTL,
  put_if_present: TTL,
  ensure_bucket: TTL,
  put: [...TTL, "seen"],
  update: EITHER_TTL,
  update_atomic: EITHER_TTL,
  set_add: EITHER_TTL,
  flag_enable: EITHER_TTL,
  register_set: EITHER_TTL,
  counter_add: [...EITHER_TTL, "again"],
  counter_add_in_window: ["windowMs", "again"],
  map_update: [...EITHER_TTL, "again"],
};
const NONE = new Uint8Array();

/** Passes the parent's settings from `withOptions` to the constructor. */
const inherited = new WeakMap<Options, Settings>();

function createShared(options: ClientOptions): Shared {
  const nodes = new Nodes(...resolveConfig(options.endpoint, options.credentials));
  return {
    nodes,
    router: new Router(nodes, resolveRouting(options), resolvePriority(options)),
    budget: new RetryBudget(),
    limiter: new ConcurrencyLimiter(),
    closing: new AbortController(),
  };
}

/**
 * A client for one bucket. Create one per application. It connects on first use, and does not keep the process running
 * while it is idle.
 *
 * Calls reject with `Unavailable` after a timeout, `Denied` if authentication or authorization fails, and `Invalid` if
 * a retry cannot succeed.
 */
export class Client implements AsyncDisposable {
  readonly #settings: Settings;

  constructor(options: ClientOptions = {}) {
    const parent = inherited.get(options);
    checkOptions(options, [...CLIENT_OPTIONS, ...(parent ? [] : CONNECTION_OPTIONS)]);
    const settings = {
      ...DEFAULTS,
      ...parent,
      quorum: quorumIn(options.quorum ?? {}, parent?.quorum),
      shared: parent?.shared ?? createShared(options),
    };
    settings.bucket = options.bucket ?? settings.bucket;
    for (const name of TIMES) {
      const ms = options[name] ?? settings[name];
      if (typeof ms !== "number" || !(ms >= 10 && ms <= TIMER_MAX_MS)) {
        throw new Invalid(`${name} is ${ms}; it must be a number of milliseconds from 10 to ${TIMER_MAX_MS}`);
      }
      settings[name] = ms;
    }
    this.#settings = settings;
  }

  /**
   * Returns a client with other options that shares these connections. It is cheap enough for a single call. Closing
   * either client closes both.
   */
  withOptions(options: Options): Client {
    checkOptions(options, CLIENT_OPTIONS);
    const own = { ...options };
    inherited.set(own, this.#settings);
    return new Client(own);
  }

  /** Returns the client's cluster, zone and connected members, without sending a request. */
  status(): Status {
    return this.#settings.shared.router.status();
  }

  /** Closes all watches and connections. Requests in flight complete, and no new ones are sent. */
  async close(): Promise<void> {
    this.#settings.shared.closing.abort();
    this.#settings.shared.router.close();
    this.#settings.shared.nodes.disconnect();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /**
   * Checks that the credentials work and that a read quorum is reachable for one key of the bucket. Intended for
   * readiness probes. Rejects like any other read.
   */
  async ping(options: CallOptions = {}): Promise<void> {
    await this.#run("ping", reads.PROBE_KEY, options, reads.get);
  }

  // --- Reads

  /** Reads a key. An absent key is not an error: see `Found.exists`. */
  async get(key: Key, options: CallOptions = {}): Promise<Found> {
    return await this.#run("get", key, options, reads.find);
  }

  /**
   * Reads a key like `get`, but returns its latest conditional write, with that write's `fencingToken`. Needs a majority
   * of the key's primaries.
   */
  async getLinearizable(key: Key, options: CallOptions = {}): Promise<Found> {
    return await this.#run("get_linearizable", key, options, reads.findLinearizable);
  }

  /** Reads several keys, and returns the results in input order. */
  async getMany<K extends Key>(keys: Iterable<K>, options: CallOptions = {}): Promise<Map<K, Found>> {
    if (isKey(keys)) throw new TypeError("getMany() takes a list of keys");
    const entries = Array.from(new Set(keys), (name) => ({ name, key: nameIn(name), found: new Found({}) }));
    for (const chunk of batches.chunksOf(entries)) {
      await this.#run("get_many", NONE, options, (operation) => batches.findChunk(operation, chunk));
    }
    return new Map(entries.map(({ name, found }) => [name, found]));
  }

  /** Lists the keys with a prefix, in no particular order. Concurrently written keys may be missing. */
  async *keys(prefix: Key = "", options: CallOptions = {}): AsyncGenerator<string, undefined> {
    const lister = this.withOptions(LISTING);
    let token: Uint8Array = NONE;
    do {
      const pages = await lister.#run("keys", prefix, options, (operation) => reads.list(operation, token));
      for (const key of pages.flatMap((page) => page.keys)) {
        options.signal?.throwIfAborted();
        yield nameOut(key);
      }
      token = pages.at(-1)?.nextPageToken ?? NONE;
    } while (token.length > 0);
  }

  /**
   * Delivers the key's current state, then each change, deletion and expiry. It may skip intermediate values. When a
   * node fails, the watch reconnects to another one, and retries indefinitely.
   */
  watch(key: Key, options: CallOptions = {}): Watch<Found> {
    checkOptions(options, ["signal"]);
    const select = (change: Change) => (change.type === "changed" ? change.found : undefined);
    return watch(this.#settings, { case: "key", value: nameIn(key) }, options.signal, select);
  }

  /** Watches all keys with a prefix: delivers each existing key, then `ready`, then each change. */
  watchPrefix(prefix: Key = "", options: CallOptions = {}): Watch<Change> {
    checkOptions(options, ["signal"]);
    return watch(this.#settings, { case: "prefix", value: nameIn(prefix) }, options.signal, (change) => change);
  }

  // --- Writes

  /** Replaces all current values, or only those of an earlier read that is passed as `seen`. */
  async put(key: Key, value: Value, options: PutOptions = {}): Promise<Found> {
    const fields = { value: valueIn(value), ttlMs: ttlIn(options.ttlMs) };
    const context = options.seen && foundIn(options.seen).context;
    return await this.#write("put", key, options, (operation) =>
      context ? writes.put(operation, { ...fields, context }) : writes.overwrite(operation, fields),
    );
  }

  /**
   * Replaces the values of several keys, in chunks of 100 that each have the client's timeout. If a key occurs twice,
   * the last value wins. The call is not atomic: after an error some keys may be written, and it is safe to repeat.
   */
  async putMany(
    items: Iterable<readonly [Key, Value]> | Readonly<Record<string, Value>>,
    options: WriteOptions = {},
  ): Promise<void> {
    await this.#write("put_many", NONE, options, (operation) =>
      batches.putMany(operation, itemsIn(items), ttlIn(options.ttlMs, operation.details())),
    );
  }

  /** Writes without reading first (a blind write). In a `siblings` bucket, existing values stay as siblings. */
  async add(key: Key, value: Value, options: WriteOptions = {}): Promise<Found> {
    const fields = { value: valueIn(value), ttlMs: ttlIn(options.ttlMs) };
    return await this.#write("add", key, options, (operation) => writes.put(operation, fields));
  }

  /** Deletes a key. Given the result of a read, deletes only those values and keeps later writes. */
  async delete(target: Key | Found, options: CallOptions = {}): Promise<void> {
    const [key, context] = target instanceof Found ? [target.key, target.context] : [target];
    await this.#write("delete", key, options, (operation) => writes.remove(operation, context));
  }

  /** Deletes several keys. Chunks, timeouts and errors are as for `putMany`. */
  async deleteMany(keys: Iterable<Key>, options: CallOptions = {}): Promise<void> {
    if (isKey(keys) || !keys?.[Symbol.iterator]) throw new TypeError("deleteMany() takes a list of keys");
    const entries = Array.from(keys, (key) => ({ key: nameIn(key) }));
    await this.#write("delete_many", NONE, options, (operation) => batches.deleteMany(operation, entries));
  }

  /**
   * Read-modify-write: passes all values of a key to `merge`, and writes its result.
   *
   * After a concurrent write, `merge` runs again on the current values, which can include its own earlier result. It
   * must therefore be idempotent, like a set union. For sums, use `counter` or `updateAtomic`.
   *
   * In an `lww` bucket the write is conditional, and conflicts are retried for as long as in `updateAtomic`.
   * Without a TTL option the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
   */
  async update(
    key: Key,
    merge: (values: Uint8Array[]) => Value | Promise<Value>,
    options: UpdateOptions = {},
  ): Promise<Found> {
    return await this.#write("update", key, options, (operation) =>
      updates.update(operation, merge, expiryIn(options, operation.details())),
    );
  }

  /** Runs `update` on JSON values, without checking that they are of type `T`. */
  updateJson<T>(key: Key, merge: (values: T[]) => T | Promise<T>, options: UpdateOptions = {}): Promise<Found> {
    const parse = (value: Uint8Array): T => JSON.parse(Buffer.from(value).toString());
    return this.update(key, async (values) => JSON.stringify(await merge(values.map(parse))), options);
  }

  // --- Conditional writes

  /**
   * Writes if the key has no value, else rejects with `Conflict`. Conditional writes need a majority of the key's
   * primaries. They are linearizable if the key is written only conditionally.
   * Their results have a `fencingToken`.
   */
  async create(key: Key, value: Value, options: WriteOptions = {}): Promise<Found> {
    return await this.#putIf("create", key, NONE, value, options);
  }

  /** Writes if nothing has changed since `found`, else rejects with `Conflict`. */
  async replace(found: Found, value: Value, options: WriteOptions = {}): Promise<Found> {
    return await this.#putIf("replace", foundIn(found).key, found.context, value, options);
  }

  /**
   * Deletes the value of `found`, and returns an absent result with the delete's context and fencing token.
   * Rejects with `Conflict` if the key has changed since, or if `found` is absent.
   */
  async deleteIf(found: Found, options: CallOptions = {}): Promise<Found> {
    const { key } = foundIn(found);
    return await this.#write("delete_if", key, options, (operation) => writes.deleteIf(operation, found));
  }

  /**
   * Atomically replaces a key's value with the result of `change`, and returns the written value.
   *
   * After a conflict, `change` runs again on the new value, and at most one of its results is written. It need not be
   * idempotent, but should have no side effects. After an error with the outcome `unknown` or `partial`, the update may
   * take effect.
   *
   * Conflicts are retried for 30 s from the first one, or for `timeoutMs` if that is longer. Then the call rejects with
   * `Conflict`. A `signal` can end the call sooner.
   *
   * The conditions are those of `create` and `getLinearizable`. TTLs work as in `update`.
   */
  async updateAtomic(
    key: Key,
    change: (current: Found) => Value | Promise<Value>,
    options: UpdateOptions = {},
  ): Promise<Found> {
    return await this.#write("update_atomic", key, options, (operation) =>
      updates.updateAtomic(operation, change, expiryIn(options, operation.details())),
    );
  }

  /**
   * Replaces a key's value only if it has one, and returns whether it has written. A session that is saved with this
   * call stays ended after a logout, also a concurrent one. TTLs and errors are as for `updateAtomic`.
   */
  async putIfPresent(key: Key, value: Value, options: WriteOptions = {}): Promise<boolean> {
    const [bytes, ttlMs] = [valueIn(value), ttlIn(options.ttlMs)];
    return await this.#write("put_if_present", key, options, (operation) =>
      updates.putIfPresent(operation, bytes, ttlMs),
    );
  }

  /**
   * Takes the lock `name`, runs `work` while renewing the lock, releases it, and returns the result of `work`.
   *
   * Rejects with `Conflict` if the lock is still held at the timeout, and with `Unavailable`, reason `LOCK_LOST`, if it
   * was lost. The lock is the key `name` of this bucket, which must get no other writes. It is not reentrant.
   */
  lock<T>(name: Key, work: (lock: Lock) => T | Promise<T>, options: LockOptions = {}): Promise<T> {
    return withLock(this, this.#settings.bucket, name, work, options);
  }

  /**
   * Sets a new TTL. Rejects with `Conflict` if the value was changed, deleted, or touched by another caller. Without
   * `ttlMs` the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
   */
  async touch(found: Found, options: WriteOptions = {}): Promise<Found> {
    const ttlMs = ttlIn(options.ttlMs);
    return await this.#write("touch", foundIn(found).key, options, (operation) =>
      updates.touch(operation, found, ttlMs),
    );
  }

  /**
   * Reads a key and renews its TTL, like Redis's `GETEX`. Concurrent calls all return the value. The result does not
   * exist if the key is absent, has expired, or was deleted concurrently with its last write.
   */
  async getAndTouch(key: Key, options: GetAndTouchOptions): Promise<Found> {
    const ttlMs = ttlIn(options?.ttlMs);
    if (!ttlMs) throw new TypeError("getAndTouch() needs the option ttlMs");
    return await this.#write("get_and_touch", key, options, (operation) =>
      updates.getAndTouch(operation, ttlMs, toleranceIn(options.tolerance, ttlMs, operation.details())),
    );
  }

  // --- CRDTs. Each needs a bucket with the policy of the same name.

  /** Returns a handle for a key in a `counter` bucket. */
  counter(key: Key): Counter;
  counter(key: Key, ...extra: unknown[]): Counter {
    return handles.counter(this.#bind(key, extra, "counter(key) returns a counter; to increment it, call its add(by)"));
  }

  /** Returns a handle for a key in a `set` bucket. */
  set(key: Key): SharedSet;
  set(key: Key, ...extra: unknown[]): SharedSet {
    return handles.set(this.#bind(key, extra, "set(key) returns a set; to store a value, call put(key, value)"));
  }

  /** Returns a handle for a key in a `flag` bucket. */
  flag(key: Key): Flag;
  flag(key: Key, ...extra: unknown[]): Flag {
    return handles.flag(this.#bind(key, extra, "flag(key) returns a flag; call its enable() or disable()"));
  }

  /** Returns a handle for a key in a `register` bucket. */
  register(key: Key): Register;
  register(key: Key, ...extra: unknown[]): Register {
    return handles.register(this.#bind(key, extra, "register(key) returns a register; call its set(value)"));
  }

  /** Returns a handle for a key in a `map` bucket. */
  map(key: Key): SharedMap;
  map(key: Key, ...extra: unknown[]): SharedMap {
    return handles.map(this.#bind(key, extra, "map(key) returns a map; to change it, call its update(changes)"));
  }

  /**
   * Creates the bucket's policy, with an optional default TTL, if it has none. Call it at startup, before the first
   * write. Creating a policy needs the `admin` right. Rejects with `Invalid`, reason `OTHER_POLICY`, if the conflict
   * rule differs. If only the TTL differs, the bucket keeps its TTL and the client emits a process warning.
   */
  async ensureBucket(policy: Policy, options: WriteOptions = {}): Promise<void> {
    const ttlMs = ttlIn(options.ttlMs);
    await this.#write("ensure_bucket", NONE, options, (operation) => writes.ensureBucket(operation, policy, ttlMs));
  }

  /** Binds operations to a key. Throws `usage` if the handle's factory got more than the key. */
  #bind(key: Key, extra: unknown[], usage: string): handles.KeyRunner {
    // As a callback of `Array.map`, a factory also gets an index and the array.
    if (extra.length > 0 && !(typeof extra[0] === "number" && Array.isArray(extra[1]))) throw new TypeError(usage);
    return {
      read: (name, options, body) => this.#run(name, key, options, body),
      write: (name, options, body) => this.#write(name, key, options, body),
    };
  }

  #putIf(name: string, key: Key, context: Uint8Array, value: Value, options: WriteOptions): Promise<Found> {
    const fields = { value: valueIn(value), context, ttlMs: ttlIn(options.ttlMs) };
    return this.#write(name, key, options, (operation) => writes.putIf(operation, fields));
  }

  #write<T>(name: string, key: Key, options: CallOptions, run: (operation: Operation) => Promise<T>): Promise<T> {
    return this.#run(name, key, options, async (operation) => {
      operation.outcome = "not_applied";
      try {
        return await run(operation);
      } catch (error) {
        if (error instanceof DynamoError && operation.history) errorHistories.set(error, operation.history);
        throw error;
      }
    });
  }

  #run<T>(name: string, key: Key, options: CallOptions, run: (operation: Operation) => Promise<T>): Promise<T> {
    return traced(name, this.#settings.bucket || "default", (trace) => {
      checkOptions(options, ["signal", ...(OPTIONS[name] ?? [])]);
      return run(new Operation(this.#settings, name, nameIn(key), options.signal, trace));
    });
  }
}
