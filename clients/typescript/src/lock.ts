// Runs a callback while a lock is held: renews the lease, and signals its loss.

import { onAbort, wait } from "./abort.js";
import type { Client } from "./client.js";
import { clearTimeout, clock, setTimeout } from "./clock.js";
import { checkOptions, nameIn, nameOut } from "./convert.js";
import { Conflict, Invalid, Unavailable } from "./errors.js";
import { NODE_TOO_OLD, OLDER_RELEASE } from "./failure.js";
import { Lease } from "./lease.js";
import type { Key, Lock, LockOptions } from "./types.js";

const TTL_MIN_MS = 1000;
const TTL_MAX_MS = 24 * 3_600_000;
/** The pause after a failed renewal. */
const RENEWAL_PAUSE_MS = 100;

export async function withLock<T>(
  client: Client,
  bucket: string,
  name: Key,
  work: (lock: Lock) => T | Promise<T>,
  options: LockOptions,
): Promise<T> {
  checkOptions(options, ["signal", "timeoutMs", "ttlMs"]);
  const { signal, timeoutMs = 60_000, ttlMs = 15_000 } = options;
  const details = { operation: "lock", bucket: bucket || "default", key: nameOut(nameIn(name)) };
  if (!(ttlMs >= TTL_MIN_MS && ttlMs <= TTL_MAX_MS)) {
    throw new Invalid(`ttlMs is ${ttlMs}; it must be between a second and a day`, details);
  }
  if (!(timeoutMs >= 0)) throw new Invalid(`timeoutMs is ${timeoutMs}; it must not be negative`, details);
  signal?.throwIfAborted();
  const lease = new Lease(client, name, ttlMs);
  try {
    const token = await lease.acquire(timeoutMs, signal);
    signal?.throwIfAborted();
    if (!token) {
      const problem = `${NODE_TOO_OLD}: it returns no fencing token; run \`dynamoctl finish-upgrade\``;
      throw new Invalid(problem, { ...details, reason: OLDER_RELEASE });
    }
    const problem = "the lock was lost: it could not be renewed in time, or its key was changed";
    const keeper = new Keeper(lease, () => new Unavailable(problem, { ...details, reason: "LOCK_LOST" }));
    const ended = new AbortController();
    const unsubscribe = [signal, keeper.lost].map((one) => onAbort(one, () => ended.abort(one?.reason)));
    try {
      keeper.lost.throwIfAborted();
      return await work({ token, signal: ended.signal });
    } finally {
      await keeper.stop();
      for (const remove of unsubscribe) remove();
      keeper.lost.throwIfAborted();
    }
  } finally {
    await lease.release();
  }
}

/** Renews a lease until it is stopped or lost. */
class Keeper {
  readonly #loss = new AbortController();
  readonly #renewals = new AbortController();
  readonly #running: Promise<void>;
  #validUntil = Infinity;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    private readonly lease: Lease,
    private readonly lossError: () => Error,
  ) {
    this.#extend();
    this.#loseIfOverdue();
    this.#running = this.#renew();
  }

  get lost(): AbortSignal {
    return this.#loss.signal;
  }

  async stop(): Promise<void> {
    this.#loseIfOverdue();
    this.#renewals.abort();
    await this.#running;
    clearTimeout(this.#timer);
  }

  async #renew(): Promise<void> {
    const { lease } = this;
    const { signal } = this.#renewals;
    for (let hasFailed = false; !signal.aborted;) {
      await wait(hasFailed ? RENEWAL_PAUSE_MS : lease.writtenAt + lease.ttlMs / 5 - clock.now(), signal);
      try {
        await lease.write(signal);
        this.#loseIfOverdue();
        this.#extend();
        hasFailed = false;
      } catch (error) {
        if (error instanceof Conflict) this.#lose();
        hasFailed = true;
      }
    }
  }

  #extend(): void {
    this.#validUntil = this.lease.writtenAt + (this.lease.ttlMs * 2) / 3;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#lose(), Math.max(0, this.#validUntil - clock.now()));
  }

  /** Detects a loss whose timer has not fired yet, because the event loop was blocked. */
  #loseIfOverdue(): void {
    if (clock.now() >= this.#validUntil) this.#lose();
  }

  #lose(): void {
    this.#renewals.abort();
    this.#loss.abort(this.lossError());
  }
}
