// The delay and the budget of hedged requests. See clients/conformance/routing.md.

const DELAY_INITIAL_MS = 100;
export const DELAY_MIN_MS = 20;
const SAMPLES_MAX = 128;
const SAMPLES_PER_UPDATE = 16;
const BUDGET_MAX = 100;
const REQUESTS_PER_HEDGE = 20;

/** Twice the 95th percentile of recent latencies. */
export class HedgeDelay {
  /** Whole milliseconds. */
  ms = DELAY_INITIAL_MS;
  readonly #samples = new Float64Array(SAMPLES_MAX);
  #count = 0;

  record(latencyMs: number): void {
    this.#samples[this.#count++ % SAMPLES_MAX] = latencyMs;
    if (this.#count % SAMPLES_PER_UPDATE !== 0) return;
    const sorted = this.#samples.slice(0, this.#count).sort();
    const percentile = sorted[Math.ceil(sorted.length * 0.95) - 1] ?? 0;
    this.ms = Math.max(DELAY_MIN_MS, Math.ceil(2 * percentile));
  }
}

/** A token bucket that limits hedges to a share of all requests. */
export class HedgeBudget {
  /** Counted in requests, which avoids rounding errors. */
  #credit = BUDGET_MAX * REQUESTS_PER_HEDGE;

  deposit(): void {
    this.#credit = Math.min(this.#credit + 1, BUDGET_MAX * REQUESTS_PER_HEDGE);
  }

  /** Takes the token for one hedge. Returns false if the budget is exhausted. */
  withdraw(): boolean {
    if (this.#credit < REQUESTS_PER_HEDGE) return false;
    this.#credit -= REQUESTS_PER_HEDGE;
    return true;
  }
}
