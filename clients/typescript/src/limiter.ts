// Client-side load control: a retry budget and an adaptive concurrency limit.

import { wait } from "./abort.js";

/** The capacity of the retry budget, and the fraction of a retry that each operation adds to it. */
const BUDGET_MAX = 10;
const BUDGET_PER_OPERATION = 0.2;
/** Bounds of the concurrency limit, in requests. Even a slow node accepts the initial limit. */
const LIMIT_INITIAL = 64;
const LIMIT_MIN = 8;
const LIMIT_MAX = 8192;

/** A token bucket that limits retries after OVERLOADED rejections. */
export class RetryBudget {
  #tokens = BUDGET_MAX;

  deposit(): void {
    this.#tokens = Math.min(BUDGET_MAX, this.#tokens + BUDGET_PER_OPERATION);
  }

  /** Takes the token for one retry. Returns false if the budget is exhausted. */
  withdraw(): boolean {
    if (this.#tokens < 1) return false;
    this.#tokens--;
    return true;
  }
}

interface Waiter {
  /** Cleared when the waiter is admitted or gives up. */
  admit?: (() => void) | undefined;
  next?: Waiter | undefined;
}

/**
 * An adaptive concurrency limit with a queue, so that a `Promise.all` of thousands of calls does not overload the
 * nodes. Each OVERLOADED rejection lowers the limit by one. While the limit is reached and no request is rejected, it
 * grows by one for every `limit` completed requests.
 */
export class ConcurrencyLimiter {
  #limit = LIMIT_INITIAL;
  #inFlight = 0;
  #first: Waiter | undefined;
  #last: Waiter | undefined;

  /** Waits for a slot, at the head of the queue if `hasPriority`. Returns false after `ms`, or if the signal aborts. */
  async acquire(hasPriority: boolean, ms: number, signal: AbortSignal | undefined): Promise<boolean> {
    if (!this.#isFull) {
      this.#inFlight++;
      return true;
    }
    const { promise: admission, resolve: admit } = Promise.withResolvers<void>();
    const waiter: Waiter = { admit };
    if (!this.#first || !this.#last) this.#first = this.#last = waiter;
    else if (hasPriority) this.#first = Object.assign(waiter, { next: this.#first });
    else this.#last = this.#last.next = waiter;
    await wait(ms, signal, admission);
    const isAdmitted = !waiter.admit;
    waiter.admit = undefined;
    return isAdmitted;
  }

  /**
   * Whether a rejection would reduce this client's load: the limit is above its minimum, and other requests are in
   * flight. The caller must hold a slot.
   */
  get canShedLoad(): boolean {
    return this.#limit > LIMIT_MIN && this.#inFlight > 1;
  }

  release(isOverloaded: boolean): void {
    if (isOverloaded) this.#limit = Math.max(this.#limit - 1, LIMIT_MIN);
    else if (this.#isFull) this.#limit = Math.min(this.#limit + 1 / this.#limit, LIMIT_MAX);
    this.#inFlight--;
    for (; this.#first && !this.#isFull; this.#first = this.#first.next) {
      if (!this.#first.admit) continue;
      this.#inFlight++;
      this.#first.admit();
      this.#first.admit = undefined;
    }
  }

  get #isFull(): boolean {
    return this.#inFlight >= Math.floor(this.#limit);
  }
}
