// A session store for express-session (https://github.com/expressjs/session).

import session, { type SessionData } from "express-session";
import { Client } from "./client.js";
import { ConflictBackoff } from "./conflict-backoff.js";
import { checkOptions, ttlIn } from "./convert.js";
import { Conflict, Invalid } from "./errors.js";
import type { Found } from "./found.js";
import { clearPrefix, scanPrefix } from "./prefix.js";

const ID_BYTES_MAX = 1024;
const DEFAULT_TTL_MS = 24 * 60 * 60_000;
/** A touch writes only if it extends the session by at least this share of its TTL. */
const TOUCH_TOLERANCE = 0.01;

export interface DynamoStoreOptions {
  /** A client for a bucket with the policy `lww`. */
  client: Client;
  /** The prefix of the keys. Default: `sess:`. */
  prefix?: string | undefined;
  /** The TTL of sessions whose cookie has no expiry. Default: one day. */
  ttlMs?: number | undefined;
}

type Callback<T> = (error: unknown, result?: T) => void;

/**
 * Stores sessions as JSON, with the cookie's expiry as TTL. Saving or touching a session that has been destroyed or has
 * expired since it was loaded has no effect. Of concurrent saves, the last one wins.
 */
export class DynamoStore extends session.Store {
  readonly #client: Client;
  readonly #prefix: string;
  readonly #defaultTtlMs: number;
  /** The ids of session objects that were loaded or saved. Only other objects may create a key. */
  readonly #storedIds = new WeakMap<object, string>();
  /** The expiries, in Unix milliseconds, with which session objects were loaded. */
  readonly #loadedExpiries = new WeakMap<object, number | undefined>();

  constructor(options: DynamoStoreOptions) {
    super();
    checkOptions(options, ["client", "prefix", "ttlMs"]);
    if (!(options.client instanceof Client)) throw new TypeError("DynamoStore needs the option client, a Client");
    this.#client = options.client;
    this.#prefix = options.prefix ?? "sess:";
    this.#defaultTtlMs = Number(ttlIn(options.ttlMs)) || DEFAULT_TTL_MS;
  }

  /** express-session copies the result of `get` into a new object here, and later passes that object to `set`. */
  override createSession(
    ...[request, data]: Parameters<session.Store["createSession"]>
  ): ReturnType<session.Store["createSession"]> {
    const loaded = super.createSession(request, data);
    this.#storedIds.set(loaded, loaded.id);
    this.#loadedExpiries.set(loaded, this.#loadedExpiries.get(data));
    return loaded;
  }

  override get(id: string, callback: Callback<SessionData | null>): void {
    settle(callback, async () => (isValidId(id) ? this.#parse(await this.#client.get(this.#prefix + id)) : null));
  }

  override set(id: string, data: SessionData, callback?: Callback<void>): void {
    settle(callback, async () => {
      if (!isValidId(id)) throw new Invalid(`a session id must be well-formed text of 1 to ${ID_BYTES_MAX} bytes`);
      const key = this.#prefix + id;
      const ttlMs = this.#ttlOf(data);
      if (ttlMs <= 0) return await this.#client.delete(key);
      const json = JSON.stringify(data);
      this.#loadedExpiries.delete(data);
      if (this.#storedIds.get(data) === id) return await this.#replaceIfLive(key, json, ttlMs);
      await this.#client.put(key, json, { ttlMs });
      this.#storedIds.set(data, id);
    });
  }

  override touch(id: string, data: SessionData, callback?: Callback<void>): void {
    settle(callback, async () => {
      if (!isValidId(id)) return;
      const ttlMs = this.#ttlOf(data);
      if (ttlMs <= 0) return await this.#client.delete(this.#prefix + id);
      // The request has just read the session, so it needs no second read to find that the expiry is close enough.
      const loadedExpiry = this.#storedIds.get(data) === id && this.#loadedExpiries.get(data);
      if (loadedExpiry && Math.abs(Date.now() + ttlMs - loadedExpiry) < ttlMs * TOUCH_TOLERANCE) return;
      this.#loadedExpiries.delete(data);
      await this.#client.getAndTouch(this.#prefix + id, { ttlMs, tolerance: TOUCH_TOLERANCE });
    });
  }

  override destroy(id: string, callback?: Callback<void>): void {
    settle(callback, async () => {
      if (isValidId(id)) await this.#client.delete(this.#prefix + id);
    });
  }

  /** Returns all sessions, each with its `id`. */
  override all(callback: Callback<(SessionData & { id: string })[]>): void {
    settle(callback, async () => {
      const sessions = [];
      for await (const found of scanPrefix(this.#client, this.#prefix)) {
        const data = this.#parse(found);
        if (data) sessions.push(Object.assign(data, { id: found.key.slice(this.#prefix.length) }));
      }
      return sessions;
    });
  }

  override length(callback: Callback<number>): void {
    settle(callback, async () => {
      let count = 0;
      for await (const found of scanPrefix(this.#client, this.#prefix)) if (isLive(found)) count++;
      return count;
    });
  }

  override clear(callback?: Callback<void>): void {
    settle(callback, () => clearPrefix(this.#client, this.#prefix));
  }

  #parse(found: Found): SessionData | null {
    const data = isLive(found) && found.json<SessionData>();
    if (!data) return null;
    // A touch renews the TTL but not the stored cookie, whose stale expiry would end the session at the next save.
    if (data.cookie?.expires && found.expiresAt) Object.assign(data.cookie, { expires: found.expiresAt.toISOString() });
    this.#storedIds.set(data, found.key.slice(this.#prefix.length));
    this.#loadedExpiries.set(data, found.expiresAt?.getTime());
    return data;
  }

  /** Saves with a conditional write, which cannot revive a deleted or expired key. */
  async #replaceIfLive(key: string, json: string, ttlMs: number): Promise<void> {
    const backoff = new ConflictBackoff();
    for (let found = await this.#client.get(key), round = 1; isLive(found); round++) {
      try {
        await this.#client.replace(found, json, { ttlMs });
        return;
      } catch (error) {
        if (!(error instanceof Conflict)) throw error;
        // If the data changed between two conflicts, a concurrent save succeeded, and counts as the later save. The
        // first conflict proves nothing, because the read may have been stale. A touch does not change the data.
        if (round > 1 && error.current.text() !== found.text()) return;
        found = error.current;
        if (isLive(found) && !(await backoff.waitForRetry())) throw error;
      }
    }
  }

  #ttlOf({ cookie }: SessionData): number {
    if (cookie?.expires) return new Date(cookie.expires).getTime() - Date.now();
    return typeof cookie?.maxAge === "number" ? cookie.maxAge : this.#defaultTtlMs;
  }
}

/** A delete wins against a concurrent write, so that a logout stays a logout. */
function isLive(found: Found): boolean {
  return found.exists && !found.deleted;
}

function isValidId(id: unknown): boolean {
  return typeof id === "string" && id !== "" && Buffer.byteLength(id) <= ID_BYTES_MAX && id.isWellFormed();
}

/** Calls the callback outside the promise chain, so that its exceptions are not turned into rejections. */
function settle<T>(callback: Callback<T> | undefined, run: () => Promise<T>): void {
  run().then(
    (result) => callback && process.nextTick(callback, null, result),
    (error) => (callback ? process.nextTick(callback, error) : process.emitWarning(error)),
  );
}
