import { find } from "./config.js";
import { checkOptions, foundIn, isKey, nameIn, nameOut, namesIn, ttlIn, valueIn } from "./convert.js";
import { Invalid } from "./errors.js";
import { Found } from "./found.js";
import { Budget, Gate } from "./load.js";
import { Nodes } from "./nodes.js";
import { Operation, type Settings } from "./operation.js";
import { quorumIn } from "./quorum.js";
import * as reads from "./reads.js";
import { traced } from "./tracing.js";
import type {
  CallOptions,
  Change,
  ClientOptions,
  Counter,
  Key,
  Options,
  Policy,
  PutOptions,
  SharedSet,
  Value,
  Watch,
  WriteOptions,
} from "./types.js";
import * as updates from "./updates.js";
import { watch } from "./watch.js";
import * as writes from "./writes.js";

/** Keys that a node takes in one request. */
const BATCH = 100;
/** For one part of a listing. Every half a second a node says how far it is. */
const LISTING = { timeoutMs: 10_000, attemptTimeoutMs: 2000 };
const DEFAULTS = { bucket: "", timeoutMs: 2000, attemptTimeoutMs: 500, silenceMs: 6000 };
const CLIENT_OPTIONS = [...Object.keys(DEFAULTS), "quorum"];
const TIMES = ["timeoutMs", "attemptTimeoutMs", "silenceMs"] as const;
/** A longer timer fires at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;
/** What operations take besides `signal`. */
const OPTIONS: Record<string, string[]> = {
  ...Object.fromEntries(
    ["add", "update", "create", "replace", "touch", "get_and_touch", "ensure_bucket"].map((name) => [name, ["ttlMs"]]),
  ),
  put: ["ttlMs", "seen"],
  counter_add: ["again"],
};
const NONE = new Uint8Array();

/** By which `withOptions` hands a client's settings to the constructor. */
const inherited = new WeakMap<Options, Settings>();

/** Whether a handle factory got more than a key. As a callback of `Array.map` it also gets an index and the array. */
function hasExtraArguments(extra: unknown[]): boolean {
  return extra.length > 0 && !(typeof extra[0] === "number" && Array.isArray(extra[1]));
}

/**
 * A bucket of a cluster. Make one for the whole program. It connects when it is first used, and does not keep the
 * process running while it is idle.
 *
 * All calls reject with `Unavailable` if the cluster cannot do it in time, `Denied` if it does not let you, and
 * `Invalid` if it never can.
 */
export class Client implements AsyncDisposable {
  readonly #settings: Settings;

  constructor(options: ClientOptions = {}) {
    const parent = inherited.get(options);
    checkOptions(options, [...CLIENT_OPTIONS, ...(parent ? [] : ["endpoint", "credentials"])]);
    const settings = {
      ...DEFAULTS,
      ...parent,
      quorum: quorumIn(options.quorum ?? {}, parent?.quorum),
      shared: parent?.shared ?? {
        nodes: new Nodes(...find(options.endpoint, options.credentials)),
        budget: new Budget(),
        gate: new Gate(),
        closing: new AbortController(),
      },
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

  /** Ends all watches and connections. Requests that are under way get their answers, and no others are sent. */
  async close(): Promise<void> {
    this.#settings.shared.closing.abort();
    this.#settings.shared.nodes.disconnect();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  // --- Read

  /** What a key holds, which may be nothing. */
  async get(key: Key, options: CallOptions = {}): Promise<Found> {
    return await this.#run("get", key, options, reads.find);
  }

  /** What many keys hold, in their order. */
  async getMany<K extends Key>(keys: Iterable<K>, options: CallOptions = {}): Promise<Map<K, Found>> {
    if (isKey(keys)) throw new TypeError("getMany() takes a list of keys");
    const wanted = Array.from(new Set(keys), (name) => ({ name, key: nameIn(name), found: new Found({}) }));
    for (let at = 0; at < wanted.length; at += BATCH) {
      await this.#run("get_many", NONE, options, (operation) =>
        reads.findMany(operation, wanted.slice(at, at + BATCH)),
      );
    }
    return new Map(wanted.map(({ name, found }) => [name, found]));
  }

  /** All keys that begin so, in no order. Those that are written meanwhile may be missing. */
  async *keys(prefix: Key = "", options: CallOptions = {}): AsyncGenerator<string, undefined> {
    const patient = this.withOptions(LISTING);
    let token: Uint8Array = NONE;
    do {
      const pages = await patient.#run("keys", prefix, options, (operation) => reads.list(operation, token));
      for (const key of pages.flatMap((page) => page.keys)) {
        options.signal?.throwIfAborted();
        yield nameOut(key);
      }
      token = pages.at(-1)?.nextPageToken ?? NONE;
    } while (token.length > 0);
  }

  /**
   * First what the key holds, then each change, deletion and expiry. Of changes in quick succession perhaps only the
   * last is told. The watch goes on at another node when one fails, for ever.
   */
  watch(key: Key, options: CallOptions = {}): Watch<Found> {
    checkOptions(options, ["signal"]);
    const show = (change: Change) => (change.type === "changed" ? change.found : undefined);
    return watch(this.#settings, { case: "key", value: nameIn(key) }, options.signal, show);
  }

  /** As `watch`, for all keys that begin so: each that is there, then `ready`, then each change. */
  watchPrefix(prefix: Key = "", options: CallOptions = {}): Watch<Change> {
    checkOptions(options, ["signal"]);
    return watch(this.#settings, { case: "prefix", value: nameIn(prefix) }, options.signal, (change) => change);
  }

  // --- Write

  /** Replaces what is there. It reads first, unless you pass what you have `seen`. */
  async put(key: Key, value: Value, options: PutOptions = {}): Promise<Found> {
    const what = { value: valueIn(value), ttlMs: ttlIn(options.ttlMs) };
    const context = options.seen && foundIn(options.seen).context;
    return await this.#write("put", key, options, (operation) =>
      context ? writes.put(operation, { ...what, context }) : writes.overwrite(operation, what),
    );
  }

  /** Adds a value beside those that are there, without a look at them. */
  async add(key: Key, value: Value, options: WriteOptions = {}): Promise<Found> {
    const what = { value: valueIn(value), ttlMs: ttlIn(options.ttlMs) };
    return await this.#write("add", key, options, (operation) => writes.put(operation, what));
  }

  /** Deletes a key; or exactly what was found, so that what others have written since stays. */
  async delete(what: Key | Found, options: CallOptions = {}): Promise<void> {
    const [key, context] = what instanceof Found ? [what.key, what.context] : [what];
    await this.#write("delete", key, options, (operation) => writes.remove(operation, context));
  }

  /**
   * Reads all values of a key, has `merge` make one of them, and writes that.
   *
   * If others write at the same time, `merge` is called again with what is there then, its own result included. So it
   * must be idempotent: a union is right, a sum is not. For sums there is `counter`.
   *
   * In an `lww` bucket the write is conditional, and rejects with `Conflict` after losing 32 rounds to other writers.
   * Without `ttlMs` the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
   */
  async update(
    key: Key,
    merge: (values: Uint8Array[]) => Value | Promise<Value>,
    options: WriteOptions = {},
  ): Promise<Found> {
    const ttlMs = ttlIn(options.ttlMs);
    return await this.#write("update", key, options, (operation) => updates.update(operation, merge, ttlMs));
  }

  /** `update` for values that are JSON. Nothing checks that they are a `T`. */
  updateJson<T>(key: Key, merge: (values: T[]) => T | Promise<T>, options: WriteOptions = {}): Promise<Found> {
    const parse = (value: Uint8Array): T => JSON.parse(Buffer.from(value).toString());
    return this.update(key, async (values) => JSON.stringify(await merge(values.map(parse))), options);
  }

  // --- Write only if nothing else is there

  /**
   * Writes if the key has no value, else rejects with `Conflict`. Not a lock: two conditional writes can both succeed
   * around a node restart or during a network partition.
   */
  async create(key: Key, value: Value, options: WriteOptions = {}): Promise<Found> {
    return await this.#putIf("create", key, NONE, value, options);
  }

  /** Writes if nothing has changed since `found`, else rejects with `Conflict`. */
  async replace(found: Found, value: Value, options: WriteOptions = {}): Promise<Found> {
    return await this.#putIf("replace", foundIn(found).key, found.context, value, options);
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
  async getAndTouch(key: Key, options: WriteOptions & { ttlMs: number }): Promise<Found> {
    const ttlMs = ttlIn(options?.ttlMs);
    if (!ttlMs) throw new TypeError("getAndTouch() needs the option ttlMs");
    return await this.#write("get_and_touch", key, options, (operation) => updates.getAndTouch(operation, ttlMs));
  }

  // --- Data types, in buckets of theirs

  /** In a bucket of the policy `counter`. */
  counter(key: Key): Counter;
  counter(key: Key, ...extra: unknown[]): Counter {
    if (hasExtraArguments(extra))
      throw new TypeError("counter(key) returns a counter; to increment it, call its add(by)");
    return {
      add: (by = 1, options = {}) =>
        this.#write("counter_add", key, options, (operation) => writes.count(operation, by, options.again)),
      get: (options = {}) => this.#run("counter_get", key, options, reads.counter),
    };
  }

  /** In a bucket of the policy `set`. */
  set(key: Key): SharedSet;
  set(key: Key, ...extra: unknown[]): SharedSet {
    if (hasExtraArguments(extra)) throw new TypeError("set(key) returns a set; to store a value, call put(key, value)");
    return {
      add: (members, options = {}) =>
        this.#write("set_add", key, options, (operation) => writes.addMembers(operation, namesIn(members))),
      remove: (members, options = {}) =>
        this.#write("set_remove", key, options, (operation) => writes.removeMembers(operation, namesIn(members))),
      members: (options = {}) => this.#run("set_members", key, options, reads.members),
    };
  }

  /**
   * Gives the bucket its policy if it has none, and values their usual time to live. For the start of a program. Needs
   * the right `admin`. Rejects with `Invalid`, reason `OTHER_POLICY`, if the bucket has another one.
   */
  async ensureBucket(policy: Policy, options: WriteOptions = {}): Promise<void> {
    const ttlMs = ttlIn(options.ttlMs);
    await this.#write("ensure_bucket", NONE, options, (operation) => writes.ensureBucket(operation, policy, ttlMs));
  }

  #putIf(name: string, key: Key, context: Uint8Array, value: Value, options: WriteOptions): Promise<Found> {
    const what = { value: valueIn(value), context, ttlMs: ttlIn(options.ttlMs) };
    return this.#write(name, key, options, (operation) => writes.putIf(operation, what));
  }

  #write<T>(name: string, key: Key, options: CallOptions, run: (operation: Operation) => Promise<T>): Promise<T> {
    return this.#run(name, key, options, (operation) => {
      operation.outcome = "not_applied";
      return run(operation);
    });
  }

  #run<T>(name: string, key: Key, options: CallOptions, run: (operation: Operation) => Promise<T>): Promise<T> {
    return traced(name, this.#settings.bucket || "default", (trace) => {
      checkOptions(options, ["signal", ...(OPTIONS[name] ?? [])]);
      return run(new Operation(this.#settings, name, nameIn(key), options.signal, trace));
    });
  }
}
