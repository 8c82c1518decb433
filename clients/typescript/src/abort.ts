// Abortable waiting.

import { clearTimeout, setTimeout } from "./clock.js";

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls `listener` when the signal aborts, unless the returned function was called. All calls share one event
 * listener per signal, because Node warns of a leak above ten listeners.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (!signal) return () => {};
  const all = listeners.get(signal) ?? new Set();
  if (all.size === 0) signal.addEventListener("abort", notifyListeners);
  listeners.set(signal, all.add(listener));
  return () => {
    if (all.delete(listener) && all.size === 0) signal.removeEventListener("abort", notifyListeners);
  };
}

function notifyListeners(this: AbortSignal): void {
  for (const listener of listeners.get(this) ?? []) listener();
}

/** Resolves after `ms`, when the signal aborts, or when `wakeUp` resolves, whichever comes first. */
export function wait(ms: number, signal: AbortSignal | undefined, wakeUp?: Promise<unknown>): Promise<void> {
  return new Promise((resolve) => {
    if (signal?.aborted) return resolve();
    const timer = setTimeout(end, Math.max(0, ms));
    const unsubscribe = onAbort(signal, end);
    wakeUp?.then(end);
    function end() {
      clearTimeout(timer);
      unsubscribe();
      resolve();
    }
  });
}
