// A storage adapter for Keyv 5 and 6 (https://keyv.org). It imports no types from Keyv, because they differ.

import { isUtf8 } from "node:buffer";
import { EventEmitter } from "node:events";
import { types } from "node:util";
import { Client } from "./client.js";
import type { Found } from "./found.js";
import { clearPrefix, scanPrefix } from "./prefix.js";

/** The type that Keyv 5 declares for a stored entry. */
type StoredData<Value> = Value | { value?: Value; expires?: number | undefined } | undefined;

const SHARED = "Keyv instances with different namespaces share this adapter; give each its own KeyvDynamo";

/**
 * Stores Keyv entries in the client's bucket, which should have the policy `lww`. Each Keyv instance needs its own
 * adapter, because Keyv assigns its namespace to the adapter. The caller remains responsible for closing the client.
 */
export class KeyvDynamo extends EventEmitter {
  /** Keyv 5 enables `iterator()` only for a fixed list of dialects (`_checkIterableAdapter` in its index.ts). */
  readonly opts: Record<string, unknown> = { dialect: "etcd", url: "" };
  readonly #client: Client;
  #namespace: string | undefined;
  #subscribers = 0;
  #isShared = false;
  /** The namespace of each Keyv 6 instance that uses this adapter. */
  readonly #keyv6Namespaces: (string | undefined)[] = [];

  constructor(client: Client) {
    super();
    if (!(client instanceof Client)) throw new TypeError("KeyvDynamo takes a Client");
    this.#client = client;
  }

  /**
   * Registers a Keyv 6 instance. Only Keyv 6 reads this property, once, before it wraps the adapter in a bridge for
   * relative TTLs (`resolveStore` in its keyv.ts).
   *
   * The bridge passes the namespace only to an adapter with `has` and `hasMany`. Keyv 5 does not get these methods,
   * because it would then reject a failed `has` even without `throwOnErrors`.
   */
  get capabilities(): undefined {
    this.#keyv6Namespaces.push(undefined);
    Object.assign(this, {
      has: async (key: string) => (await this.get(key)) !== undefined,
      hasMany: async (keys: string[]) => (await this.getMany(keys)).map((entry) => entry !== undefined),
    });
    return undefined;
  }

  get namespace(): string | undefined {
    return this.#namespace;
  }

  /**
   * Keyv's constructor subscribes to `error` and then assigns its namespace. A new subscriber therefore distinguishes
   * a second instance from a renamed one. This setter cannot throw, because Keyv's iterator tests share an adapter.
   */
  set namespace(namespace: string | undefined) {
    const subscribers = this.listenerCount("error");
    const isSecondInstance = this.#subscribers > 0 && subscribers > this.#subscribers;
    this.#isShared ||= isSecondInstance && namespace !== this.#namespace;
    this.#namespace = namespace;
    this.#subscribers = subscribers;
    if (this.#isKeyv6) this.#keyv6Namespaces.splice(-1, 1, namespace);
  }

  async get<Value>(key: string): Promise<StoredData<Value>> {
    return entryOf(await this.#client.get(this.#storageKey(key)));
  }

  async getMany<Value>(keys: string[]): Promise<StoredData<Value | undefined>[]> {
    const storageKeys = keys.map((key) => this.#storageKey(key));
    const results = await this.#client.getMany(storageKeys);
    return storageKeys.map((key) => entryOf<Value>(results.get(key)));
  }

  async set(key: string, value: string, ttl?: number): Promise<void> {
    if (isExpired(ttl)) await this.#client.delete(this.#storageKey(key));
    else await this.#client.put(this.#storageKey(key), checkText(value), { ttlMs: ttlOf(ttl) });
  }

  // biome-ignore lint/suspicious/noExplicitAny: Keyv declares the result as void, but returns it as boolean[].
  async setMany(entries: { key: string; value: string; ttl?: number }[]): Promise<any> {
    const itemsByTtl = new Map<number | undefined, Map<string, string>>();
    // Duplicates are removed first, so that the last one wins even if its TTL differs.
    for (const { key, value, ttl } of new Map(entries.map((entry) => [entry.key, entry])).values()) {
      itemsByTtl.set(ttl, (itemsByTtl.get(ttl) ?? new Map()).set(this.#storageKey(key), checkText(value)));
    }
    for (const [ttl, items] of itemsByTtl) {
      if (isExpired(ttl)) await this.#client.deleteMany(items.keys());
      else await this.#client.putMany(items, { ttlMs: ttlOf(ttl) });
    }
    return entries.map(() => true);
  }

  /** Returns whether the key existed just before the delete. */
  async delete(key: string): Promise<boolean> {
    const found = await this.#client.get(this.#storageKey(key));
    await this.#client.delete(found.key);
    return found.exists;
  }

  /** Returns whether the keys existed just before the delete: one result for Keyv 5, and one per key for Keyv 6. */
  // biome-ignore lint/suspicious/noExplicitAny: The type must satisfy both versions of Keyv.
  async deleteMany(keys: string[]): Promise<any> {
    const storageKeys = keys.map((key) => this.#storageKey(key));
    const results = await this.#client.getMany(storageKeys);
    await this.#client.deleteMany(results.keys());
    const existed = storageKeys.map((key) => results.get(key)?.exists ?? false);
    return this.#isKeyv6 ? existed : existed.every(Boolean);
  }

  /** Deletes the namespace's entries. Rejects if Keyv instances with different namespaces share this adapter. */
  async clear(): Promise<void> {
    if (this.#isShared) throw new TypeError(`cannot clear: ${SHARED}`);
    await clearPrefix(this.#client, this.#storageKey(""));
  }

  async *iterator<Value>(): AsyncGenerator<(string | Awaited<Value> | undefined)[], void> {
    const prefix = this.#storageKey("");
    for await (const found of scanPrefix(this.#client, prefix)) {
      yield [found.key.slice(prefix.length), entryOf<string>(found)];
    }
  }

  get #isKeyv6(): boolean {
    return this.#keyv6Namespaces.length > 0;
  }

  /** Keyv's own prefix is optional (`useKeyPrefix`), and would not separate the namespaces `a` and `a:b`. */
  #storageKey(key: string): string {
    // Keyv 6 adds no prefix, so the instances would read and overwrite each other's entries.
    if (this.#keyv6Namespaces.some((namespace) => namespace !== this.#namespace)) throw new TypeError(SHARED);
    return `${encodeURIComponent(this.namespace ?? "")}/${key}`;
  }
}

/** Returns the serialized entry. Siblings come from concurrent sets, so any one of them is a valid winner. */
function entryOf<Value>(found: Found | undefined): Value | undefined {
  const value = found?.values.at(-1);
  return value && (Buffer.from(value).toString() as Value);
}

/** Returns the serialized entry, or throws if it is not text. Keyv deserializes only strings that an adapter returns. */
function checkText(entry: string): string {
  const isText = types.isUint8Array(entry) ? isUtf8(entry) : !/\p{Surrogate}/u.test(entry);
  if (isText) return entry;
  throw new TypeError(
    "cannot store the entry: Keyv's serializer returned binary data, which Keyv cannot read back; encode it as base64",
  );
}

function isExpired(ttl: number | undefined): boolean {
  return ttl !== undefined && ttl < 0;
}

/** Keyv treats both 0 and Infinity as no expiry. */
function ttlOf(ttl: number | undefined): number | undefined {
  return ttl === 0 || ttl === Infinity ? undefined : ttl;
}
