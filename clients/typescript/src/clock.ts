// The real clock and timers. They are saved at import, so that an application's fake timers do not affect the client.

import { performance } from "node:perf_hooks";
import timers from "node:timers";

export const { setTimeout, clearTimeout, setImmediate } = timers;

export const clock = {
  /** Returns monotonic milliseconds. */
  now: performance.now.bind(performance),
};

/** Node fires longer timers immediately. */
export const TIMER_MAX_MS = 2 ** 31 - 1;
