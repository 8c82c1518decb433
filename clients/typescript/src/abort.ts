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

/**
 * Creates signals that abort together. `net.connect` never removes its listener from a signal
 * (`addClientAbortSignalOption` in Node's lib/net.js), so a shared signal would retain every closed socket.
 */
export class AbortGroup {
  readonly #signals = new Set<WeakRef<AbortSignal>>();
  readonly #controllers = new WeakMap<AbortSignal, AbortController>();
  #isAborted = false;

  /** Returns a new signal, which the group does not keep alive. */
  signal(): AbortSignal {
    if (this.#isAborted) return AbortSignal.abort();
    for (const reference of this.#signals) if (!reference.deref()) this.#signals.delete(reference);
    const controller = new AbortController();
    this.#controllers.set(controller.signal, controller);
    this.#signals.add(new WeakRef(controller.signal));
    return controller.signal;
  }

  abort(): void {
    this.#isAborted = true;
    for (const reference of this.#signals) {
      const signal = reference.deref();
      if (signal) this.#controllers.get(signal)?.abort();
    }
  }
}
