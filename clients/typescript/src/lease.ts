// The protocol of a lock: a key whose value is its owner's ID. clients/conformance/locks.md specifies it.

import { wait } from "./abort.js";
import type { Client } from "./client.js";
import { clock } from "./clock.js";
import { Conflict, DynamoError, Unavailable } from "./errors.js";
import type { Found } from "./found.js";
import type { Key } from "./types.js";
import { newOpId } from "./writes.js";

/** The upper bound of the pause after a lost race. It quadruples from the minimum to the maximum. */
const RACE_PAUSE_MIN_MS = 8;
const RACE_PAUSE_MAX_MS = 500;

/** One owner's conditional writes to a lock's key. */
export class Lease {
  /** The start of the last successful write. The node has started the TTL no earlier. */
  writtenAt = 0;
  readonly #owner = Buffer.from(newOpId());
  /** The last known state of the key, if it has this owner's ID. */
  #own: Found | undefined;

  constructor(
    private readonly client: Client,
    private readonly name: Key,
    readonly ttlMs: number,
  ) {}

  /**
   * Tries to take the lock until `deadline` or the signal, and returns the fencing token. A write in flight is never
   * cancelled, because it could take the lock after the cleanup. After a failure, the caller must call `release`.
   */
  async acquire(deadline: number, signal: AbortSignal | undefined): Promise<number> {
    let waiter: Waiter | undefined;
    let isUncertain = false;
    try {
      for (;;) {
        try {
          return await this.write();
        } catch (error) {
          const isConflict = error instanceof Conflict;
          isUncertain ||= !isConflict && error instanceof DynamoError && error.outcome !== "not_applied";
          if (!(isConflict || error instanceof Unavailable) || clock.now() >= deadline) throw error;
          waiter ??= new Waiter(this.client, this.name);
          await waiter.wait(this.ttlMs / 10, deadline, signal);
          signal?.throwIfAborted();
          if (waiter.hasTimedOut) throw error;
        }
      }
    } catch (error) {
      if (isUncertain) this.#adopt(await this.client.getLinearizable(this.name).catch(() => this.#own));
      throw error;
    } finally {
      waiter?.close();
    }
  }

  /** Creates or renews the lease, and returns the write's fencing token. Throws `Conflict` if it is not ours. */
  async write(signal?: AbortSignal): Promise<number> {
    for (const options = { ttlMs: this.ttlMs, signal }; ; ) {
      const startedAt = clock.now();
      try {
        this.#own = await (this.#own
          ? this.client.replace(this.#own, this.#owner, options)
          : this.client.create(this.name, this.#owner, options));
        this.writtenAt = startedAt;
        return this.#own.fencingToken;
      } catch (error) {
        if (!(error instanceof Conflict && this.#adopt(error.current))) throw error;
      }
    }
  }

  /** Deletes the key if it has this owner's ID. A failure is only a warning, because the lease then expires. */
  async release(): Promise<void> {
    while (this.#own) {
      try {
        this.#adopt(await this.client.deleteIf(this.#own));
      } catch (error) {
        if (!(error instanceof Conflict)) {
          const message = `failed to release a lock, which expires at the end of its TTL: ${error}`;
          return process.emitWarning(message, "DynamoWarning");
        }
        this.#adopt(error.current);
      }
    }
  }

  /** Continues from `current` if it has this owner's ID, as after a write whose response was lost. */
  #adopt(current: Found | undefined): Found | undefined {
    const [value, sibling] = current?.values ?? [];
    this.#own = value && !sibling && this.#owner.equals(value) ? current : undefined;
    return this.#own;
  }
}

/** The state of a caller that waits for a lock. */
class Waiter {
  /** Whether the last wait lasted until its deadline. */
  hasTimedOut = false;
  readonly #closing = new AbortController();
  #isFree = false;
  #wasFree = false;
  #onFree = () => {};
  #pauseMaxMs = RACE_PAUSE_MIN_MS;

  constructor(client: Client, name: Key) {
    const follow = async () => {
      for await (const found of client.watch(name, { signal: this.#closing.signal })) {
        this.#isFree = !found.exists;
        if (this.#isFree) this.#onFree();
      }
    };
    // Without a watch, the waiter only polls.
    follow().catch(() => {
      this.#isFree = false;
    });
  }

  /** Waits until the lock appears to be free, or for `pollMs` in case the watch is stale. */
  async wait(pollMs: number, deadline: number, signal: AbortSignal | undefined): Promise<void> {
    if (this.#wasFree) {
      await wait(Math.min(Math.random() * this.#pauseMaxMs, deadline - clock.now()), signal);
      this.#pauseMaxMs = Math.min(4 * this.#pauseMaxMs, RACE_PAUSE_MAX_MS);
    }
    const remainingMs = deadline - clock.now();
    if (!this.#isFree) {
      const free = new Promise<void>((resolve) => {
        this.#onFree = resolve;
      });
      await wait(Math.min(pollMs, remainingMs), signal, free);
    }
    this.#wasFree = this.#isFree;
    // A timer can fire slightly early.
    this.hasTimedOut = clock.now() >= deadline - (this.#isFree ? 0 : 2);
  }

  close(): void {
    this.#closing.abort();
  }
}
