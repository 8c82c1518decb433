// The handles that `Client.counter`, `set`, `flag`, `register` and `map` return.

import { expiryIn, namesIn, ttlIn, valueIn } from "./convert.js";
import { increment, read, remove, update, updateMap } from "./crdts.js";
import { emptyMap } from "./found.js";
import type { Operation } from "./operation.js";
import type { CallOptions, Counter, Flag, Register, SharedMap, SharedSet } from "./types.js";

type Run = <T>(name: string, options: CallOptions, body: (operation: Operation) => Promise<T>) => Promise<T>;

/** Runs named operations on one key. */
export interface KeyRunner {
  readonly read: Run;
  readonly write: Run;
}

export function counter(key: KeyRunner): Counter {
  return {
    add: (by = 1, options = {}) =>
      key.write("counter_add", options, async (operation) => {
        return (await increment(operation, by, expiryIn(options, operation.details()), options.again)).count;
      }),
    addInWindow: (by, options) =>
      key.write("counter_add_in_window", options, (operation) => {
        const initialTtlMs = ttlIn(options.windowMs, operation.details(), "windowMs");
        if (!initialTtlMs) throw new TypeError("addInWindow() needs the option windowMs");
        return increment(operation, by, { ttlMs: 0n, initialTtlMs, mustExpire: true }, options.again);
      }),
    get: (options = {}) =>
      key.read("counter_get", options, async (operation) => (await read(operation, "counter")).counter ?? 0),
  };
}

export function set(key: KeyRunner): SharedSet {
  return {
    add: (members, options = {}) =>
      key.write("set_add", options, async (operation) => {
        const add = namesIn(members);
        const expiry = expiryIn(options, operation.details());
        if (add.length > 0) await update(operation, { case: "set", value: { add } }, expiry);
      }),
    remove: (members, options = {}) =>
      key.write("set_remove", options, async (operation) => {
        const names = namesIn(members);
        if (names.length > 0) await remove(operation, "set", { case: "set", value: { remove: names } });
      }),
    members: (options = {}) =>
      key.read("set_members", options, async (operation) => (await read(operation, "set")).set ?? new Set<string>()),
  };
}

export function flag(key: KeyRunner): Flag {
  return {
    enable: (options = {}) =>
      key.write("flag_enable", options, async (operation) => {
        await update(operation, { case: "flag", value: true }, expiryIn(options, operation.details()));
      }),
    disable: (options = {}) =>
      key.write("flag_disable", options, (operation) => remove(operation, "flag", { case: "flag", value: false })),
    get: (options = {}) =>
      key.read("flag_get", options, async (operation) => (await read(operation, "flag")).flag ?? false),
  };
}

export function register(key: KeyRunner): Register {
  return {
    set: (value, options = {}) =>
      key.write("register_set", options, async (operation) => {
        await update(operation, { case: "register", value: valueIn(value) }, expiryIn(options, operation.details()));
      }),
    get: (options = {}) =>
      key.read("register_get", options, async (operation) => (await read(operation, "register")).register ?? null),
  };
}

export function map(key: KeyRunner): SharedMap {
  const apply: SharedMap["update"] = (changes, options = {}) =>
    key.write("map_update", options, (operation) =>
      updateMap(operation, changes, expiryIn(options, operation.details()), options.again),
    );
  return {
    get: (options = {}) =>
      key.read("map_get", options, async (operation) => (await read(operation, "map")).map ?? emptyMap()),
    update: apply,
    increment: (field, by = 1, options = {}) => apply([{ field, increment: by }], options),
    set: (field, value, options = {}) => apply([{ field, register: value }], options),
    remove: (field, options = {}) => apply([{ field, remove: true }], options),
  };
}
