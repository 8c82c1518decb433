// Decides when a client's streams send their queued requests. Larger messages cost the nodes less per request.

import { clock, setImmediate } from "./clock.js";
import { DELAY_MIN_MS } from "./hedging.js";

const TURNS_MAX = 4;
/** Leaves time for a response before a deferred request is hedged. */
const DEFERRAL_MAX_MS = DELAY_MIN_MS / 2;

interface Flushable {
  flush(): void;
}

export class FlushScheduler {
  readonly #streams = new Set<Flushable>();
  #hasMoreRequests = false;

  /** Schedules a flush after this turn of the event loop. Further requests defer it by one turn at a time. */
  onRequest(stream: Flushable): void {
    this.#hasMoreRequests = this.#streams.size > 0;
    if (!this.#hasMoreRequests) this.#schedule(1, clock.now() + DEFERRAL_MAX_MS);
    this.#streams.add(stream);
  }

  #schedule(turn: number, deadline: number): void {
    setImmediate(() => {
      if (this.#hasMoreRequests && turn < TURNS_MAX && clock.now() < deadline) {
        this.#hasMoreRequests = false;
        this.#schedule(turn + 1, deadline);
        return;
      }
      const streams = [...this.#streams];
      this.#streams.clear();
      for (const stream of streams) stream.flush();
    });
  }
}
