// The protocol of a lock: a key whose value is its owner's ID. clients/conformance/locks.md specifies it.

import { wait } from "./abort.js";
import type { Client } from "./client.js";
import { clock } from "./clock.js";
import { Conflict, DynamoError, Unavailable } from "./errors.js";
import type { Found } from "./found.js";
import type { Key } from "./types.js";
import { newOpId } from "./writes.js";

/** The upper bound of the pause after a lost race is the write's duration times a factor, which doubles each time. */
const RACE_FACTOR_MIN = 4;
const RACE_FACTOR_MAX = 32;
const RACE_PAUSE_MIN_MS = 8;
const RACE_PAUSE_MAX_MS = 2000;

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
   * Tries to take the lock until the timeout or the signal, and returns the fencing token. A write in flight is never
   * cancelled, because it could take the lock after the cleanup. After a failure, the caller must call `release`.
   */
  async acquire(timeoutMs: number, signal: AbortSignal | undefined): Promise<number> {
    const startedAt = clock.now();
    const deadline = startedAt + timeoutMs;
    let waiter: Waiter | undefined;
    let isUncertain = false;
    try {
      for (;;) {
        const triedAt = clock.now();
        try {
          return await this.write();
        } catch (error) {
          const isConflict = error instanceof Conflict;
          isUncertain ||= !isConflict && error instanceof DynamoError && error.outcome !== "not_applied";
          if (!(isConflict || error instanceof Unavailable)) throw error;
          if (clock.now() < deadline) {
            waiter ??= new Waiter(this.client, this.name, this.ttlMs / 10, deadline);
            const isDue = await waiter.wait(isConflict ? error.current : undefined, triedAt, signal);
            signal?.throwIfAborted();
            if (isDue) continue;
          }
          if (!isConflict) throw error;
          const seconds = ((clock.now() - startedAt) / 1000).toFixed(1);
          const problem = `the lock is held by another owner; waited ${seconds} s`;
          throw new Conflict(error.current, { ...error, operation: "lock" }, problem);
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
    for (const options = { ttlMs: this.ttlMs, signal }; ;) {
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
  readonly #closing = new AbortController();
  #isFree = false;
  #onFree = () => {};
  #raceFactor = RACE_FACTOR_MIN;
  /** The owner in the last conflict. */
  #rival: string | undefined;

  constructor(
    client: Client,
    name: Key,
    private readonly pollMs: number,
    private readonly deadline: number,
  ) {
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

  /**
   * Waits until the next write is due, after a write that started at `triedAt` and has failed. `current` is the state
   * in its conflict. Returns false at the deadline.
   */
  async wait(current: Found | undefined, triedAt: number, signal: AbortSignal | undefined): Promise<boolean> {
    const rival = current ? current.values.join() : this.#rival;
    const isRace = this.#isFree || (this.#rival !== undefined && rival !== this.#rival);
    this.#rival = rival;
    const now = clock.now();
    const boundMs = Math.min(Math.max(this.#raceFactor * (now - triedAt), RACE_PAUSE_MIN_MS), RACE_PAUSE_MAX_MS);
    const pauseMs = isRace ? Math.random() * boundMs : this.pollMs;
    if (isRace) this.#raceFactor = Math.min(2 * this.#raceFactor, RACE_FACTOR_MAX);
    const { promise: free, resolve } = Promise.withResolvers<void>();
    this.#onFree = resolve;
    await wait(Math.min(pauseMs, this.deadline - now), signal, isRace ? undefined : free);
    // A timer can fire slightly early, so the clock alone does not show that it was the deadline's.
    return clock.now() < this.deadline && (now + pauseMs < this.deadline || (!isRace && this.#isFree));
  }

  close(): void {
    this.#closing.abort();
  }
}
