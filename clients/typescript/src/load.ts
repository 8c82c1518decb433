// How much a client asks of a busy cluster.

import { wait } from "./abort.js";

/** Repetitions after a refusal because of too much load: so many are free, and each operation earns a part of one. */
const FREE = 10;
const EARNED = 0.2;
/** Requests at a time. Even a slow node takes as many as the first. */
const ROOM_BEGIN = 64;
const ROOM_MIN = 8;
const ROOM_MAX = 8192;

export class Budget {
  #left = FREE;

  earn(): void {
    this.#left = Math.min(FREE, this.#left + EARNED);
  }

  take(): boolean {
    if (this.#left < 1) return false;
    this.#left--;
    return true;
  }
}

interface Waiter {
  /** Gone once it has given up. */
  admit?: (() => void) | undefined;
  next?: Waiter | undefined;
}

/**
 * Lets as many requests through at a time as the nodes take. So a `Promise.all` of thousands is served in turn, where
 * the nodes would refuse most of it. Each refusal takes a place away; while all are taken and none is refused, one is
 * added for each time that all were used.
 */
export class Gate {
  #room = ROOM_BEGIN;
  #inside = 0;
  #first: Waiter | undefined;
  #last: Waiter | undefined;

  /** False if the time is over first, or the signal aborts. Who is `ahead` goes before all that wait. */
  async enter(ahead: boolean, ms: number, signal: AbortSignal | undefined): Promise<boolean> {
    if (!this.#full) {
      this.#inside++;
      return true;
    }
    const waiter: Waiter = {};
    const turn = new Promise<void>((resolve) => {
      waiter.admit = resolve;
    });
    if (!this.#first || !this.#last) this.#first = this.#last = waiter;
    else if (ahead) this.#first = Object.assign(waiter, { next: this.#first });
    else this.#last = this.#last.next = waiter;
    await wait(ms, signal, turn);
    const admitted = !waiter.admit;
    waiter.admit = undefined;
    return admitted;
  }

  leave(refused: boolean): void {
    if (refused) this.#room = Math.max(this.#room - 1, ROOM_MIN);
    else if (this.#full) this.#room = Math.min(this.#room + 1 / this.#room, ROOM_MAX);
    this.#inside--;
    for (; this.#first && !this.#full; this.#first = this.#first.next) {
      if (!this.#first.admit) continue;
      this.#inside++;
      this.#first.admit();
      this.#first.admit = undefined;
    }
  }

  get #full(): boolean {
    return this.#inside >= Math.floor(this.#room);
  }
}
