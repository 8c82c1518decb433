// A storage adapter for Keyv (https://keyv.org).

import { EventEmitter } from "node:events";
import type { KeyvStoreAdapter, StoredData } from "keyv";
import { Client } from "./client.js";
import type { Found } from "./found.js";
import { clearPrefix, scanPrefix } from "./prefix.js";

/**
 * Stores Keyv entries in the client's bucket, which should have the policy `lww`. Each Keyv instance needs its own
 * adapter, because Keyv assigns its namespace to the adapter. The caller remains responsible for closing the client.
 */
export class KeyvDynamo extends EventEmitter implements KeyvStoreAdapter {
  /** Keyv 5 enables `iterator()` only for a fixed list of dialects (`_checkIterableAdapter` in its index.ts). */
  readonly opts: Record<string, unknown> = { dialect: "etcd", url: "" };
  readonly #client: Client;
  #namespace: string | undefined;
  #subscribers = 0;
  #isShared = false;

  constructor(client: Client) {
    super();
    if (!(client instanceof Client)) throw new TypeError("KeyvDynamo takes a Client");
    this.#client = client;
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
    else await this.#client.put(this.#storageKey(key), value, { ttlMs: ttlOf(ttl) });
  }

  // biome-ignore lint/suspicious/noExplicitAny: Keyv declares the result as void, but returns it as boolean[].
  async setMany(entries: { key: string; value: string; ttl?: number }[]): Promise<any> {
    const itemsByTtl = new Map<number | undefined, Map<string, string>>();
    // Duplicates are removed first, so that the last one wins even if its TTL differs.
    for (const { key, value, ttl } of new Map(entries.map((entry) => [entry.key, entry])).values()) {
      itemsByTtl.set(ttl, (itemsByTtl.get(ttl) ?? new Map()).set(this.#storageKey(key), value));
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

  /** Returns whether all keys existed just before the delete. */
  async deleteMany(keys: string[]): Promise<boolean> {
    const results = await this.#client.getMany(keys.map((key) => this.#storageKey(key)));
    await this.#client.deleteMany(results.keys());
    return [...results.values()].every((found) => found.exists);
  }

  /** Deletes the namespace's entries. Rejects if Keyv instances with different namespaces share this adapter. */
  async clear(): Promise<void> {
    if (this.#isShared) {
      throw new TypeError(
        "cannot clear: Keyv instances with different namespaces share this adapter; give each its own KeyvDynamo",
      );
    }
    await clearPrefix(this.#client, this.#storageKey(""));
  }

  async *iterator<Value>(): AsyncGenerator<(string | Awaited<Value> | undefined)[], void> {
    const prefix = this.#storageKey("");
    for await (const found of scanPrefix(this.#client, prefix)) {
      yield [found.key.slice(prefix.length), entryOf<string>(found)];
    }
  }

  /** Keyv's own prefix is optional (`useKeyPrefix`), and would not separate the namespaces `a` and `a:b`. */
  #storageKey(key: string): string {
    return `${encodeURIComponent(this.namespace ?? "")}/${key}`;
  }
}

/** Returns the serialized entry. Siblings come from concurrent sets, so any one of them is a valid winner. */
function entryOf<Value>(found: Found | undefined): Value | undefined {
  const value = found?.values.at(-1);
  return value && (Buffer.from(value).toString() as Value);
}

function isExpired(ttl: number | undefined): boolean {
  return ttl !== undefined && ttl < 0;
}

/** Keyv treats both 0 and Infinity as no expiry. */
function ttlOf(ttl: number | undefined): number | undefined {
  return ttl === 0 || ttl === Infinity ? undefined : ttl;
}
