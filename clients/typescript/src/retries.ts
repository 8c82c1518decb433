// The `attempt` field of writes, from which a node decides whether to search for an earlier attempt.

import { clock } from "./clock.js";
import type { DynamoError, Outcome } from "./errors.js";

/** The range of `Attempt.retry_age_ms`. */
const AGE_MAX_MS = 2 ** 32 - 1;

export interface AttemptField {
  readonly retryAgeMs?: number;
  readonly mayBeRetry?: boolean;
}

/** The attempts of one write, which share an op_id. Times are those of `clock.now()`. */
export class AttemptHistory {
  /** The start of the earliest attempt that may have been applied. */
  #uncertainSince: number | undefined;
  #startedAt = 0;
  #hedgedAt = 0;
  /** True if other calls may have sent this op_id. */
  #isResumed = false;

  /** Returns the history of a write that continues a failed call. An error that was copied has no history. */
  static resume(error: DynamoError): AttemptHistory {
    const history = new AttemptHistory();
    const earlier = errorHistories.get(error);
    if (earlier) history.#uncertainSince = earlier.#uncertainSince;
    history.#isResumed = true;
    return history;
  }

  /** Starts an attempt, or the hedge of the current attempt, and returns its `attempt` field. */
  start(isHedge = false): AttemptField {
    const now = clock.now();
    if (isHedge) this.#hedgedAt = now;
    else this.#startedAt = now;
    const since = this.#uncertainSince ?? (isHedge ? this.#startedAt : undefined);
    if (since === undefined) return { mayBeRetry: this.#isResumed };
    return { retryAgeMs: Math.max(1, Math.min(Math.floor(now - since), AGE_MAX_MS)) };
  }

  /** Records the outcome of the current attempt, or of its hedge. */
  finish(outcome: Outcome, isHedge = false): void {
    if (outcome === "not_applied") return;
    this.#uncertainSince = Math.min(this.#uncertainSince ?? Infinity, isHedge ? this.#hedgedAt : this.#startedAt);
  }
}

/** The histories of failed calls that can be retried with the option `again`. */
export const errorHistories = new WeakMap<DynamoError, AttemptHistory>();
