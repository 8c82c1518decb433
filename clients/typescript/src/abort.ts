// Waiting that a signal can end.

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls `listener` when the signal aborts, until the function that it returns is called. All calls share one listener
 * of a signal: Node warns of a leak from the eleventh on.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (!signal) return () => {};
  const all = listeners.get(signal) ?? new Set();
  if (all.size === 0) signal.addEventListener("abort", tell);
  listeners.set(signal, all.add(listener));
  return () => {
    if (all.delete(listener) && all.size === 0) signal.removeEventListener("abort", tell);
  };
}

function tell(this: AbortSignal): void {
  for (const listener of listeners.get(this) ?? []) listener();
}

/** Waits until the time is over, the signal aborts, or `sooner` is there. */
export function wait(ms: number, signal: AbortSignal | undefined, sooner?: Promise<unknown>): Promise<void> {
  return new Promise((resolve) => {
    if (signal?.aborted) return resolve();
    const timer = setTimeout(end, Math.max(0, ms));
    const forget = onAbort(signal, end);
    sooner?.then(end);
    function end() {
      clearTimeout(timer);
      forget();
      resolve();
    }
  });
}
