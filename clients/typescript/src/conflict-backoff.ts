// The pauses and the deadline of compare-and-swap loops.

import { wait } from "./abort.js";
import { clock } from "./clock.js";

/** How long a loop continues after its first conflict, unless the client's timeout is longer. */
const TIMEOUT_MIN_MS = 30_000;
/** Divided by the number of conflicts, this is the upper bound of a pause. */
const PAUSE_SCALE_MS = 400;
/** The lowest upper bound of a pause. */
const PAUSE_FLOOR_MS = 10;

/**
 * The pacing of one compare-and-swap loop.
 *
 * The pauses shrink, so that the call that has waited longest competes most often. Exponential backoff would starve
 * that call. Only every second conflict causes a pause: a conflict's value is stale after a pause, so the next round
 * mostly serves as a read, and the round after that must follow at once.
 */
export class ConflictBackoff {
  readonly #timeoutMs: number;
  #conflicts = 0;
  #firstConflictAt: number | undefined;

  constructor(clientTimeoutMs = 0) {
    this.#timeoutMs = Math.max(clientTimeoutMs, TIMEOUT_MIN_MS);
  }

  /** Waits until the next round is due or the signal aborts. Returns false if the loop's deadline has passed. */
  async waitForRetry(signal?: AbortSignal): Promise<boolean> {
    const pauseMs = this.onConflict(clock.now());
    if (pauseMs) await wait(pauseMs, signal);
    return pauseMs !== undefined;
  }

  /** Returns the pause in milliseconds before the next round, or `undefined` if the loop's deadline has passed. */
  onConflict(nowMs: number): number | undefined {
    this.#conflicts++;
    this.#firstConflictAt ??= nowMs;
    if (nowMs - this.#firstConflictAt >= this.#timeoutMs) return undefined;
    return this.#conflicts % 2 === 1 ? 0 : Math.random() * Math.max(PAUSE_SCALE_MS / this.#conflicts, PAUSE_FLOOR_MS);
  }
}
