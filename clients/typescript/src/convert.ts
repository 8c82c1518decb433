// Converts keys, values and options to and from the protocol. Types are checked at run time, for JavaScript callers.

import { isUtf8 } from "node:buffer";
import { types } from "node:util";
import { type Details, Invalid } from "./errors.js";
import { type Data, emptyMap, Found, type MapValue } from "./found.js";
import type { GetResponse, MapField, TypedValue } from "./kv_pb.js";
import type { Key, UpdateOptions, Value } from "./types.js";

const LONE_SURROGATE = /(\p{Surrogate})/u;
/** Invalid UTF-8 bytes are mapped to lone surrogates from this code point on (https://peps.python.org/pep-0383). */
const ESCAPES = 0xdc00;
/** The latest time that a Date can represent. */
const DATE_MAX_MS = 8.64e15;

/** Decodes a key, member or field name. Invalid UTF-8 round-trips through `nameIn`. */
export function nameOut(name: Uint8Array): string {
  if (isUtf8(name)) return Buffer.from(name).toString();
  return Array.from(name, (byte) => String.fromCharCode(byte < 0x80 ? byte : ESCAPES + byte)).join("");
}

export function nameIn(name: Key): Uint8Array {
  if (typeof name !== "string") return copyOf(name, "a key, member or field name must be a string or a Uint8Array");
  if (!LONE_SURROGATE.test(name)) return Buffer.from(name);
  const parts = name.split(LONE_SURROGATE).map((part, at) => {
    if (at % 2 === 0) return Buffer.from(part);
    const byte = part.charCodeAt(0) - ESCAPES;
    // UTF-8 encoding would map all lone surrogates to the same key.
    if (byte < 0x80 || byte > 0xff) throw new Invalid("the string contains a lone surrogate", { key: name });
    return Buffer.of(byte);
  });
  return Buffer.concat(parts);
}

export function namesIn(names: Key | Iterable<Key>): Uint8Array[] {
  return isKey(names) || !names?.[Symbol.iterator] ? [nameIn(names as Key)] : Array.from(names, nameIn);
}

export function isKey(value: unknown): value is Key {
  return typeof value === "string" || types.isUint8Array(value);
}

export function valueIn(value: Value): Uint8Array {
  if (typeof value === "string") return Buffer.from(value);
  return copyOf(value, "a value must be a string (for example from JSON.stringify) or a Uint8Array");
}

/** Converts the argument of `putMany`: pairs of key and value, or a plain object. */
export function itemsIn(
  items: Iterable<readonly [Key, Value]> | Readonly<Record<string, Value>>,
): { key: Uint8Array; value: Uint8Array }[] {
  const rule = "putMany() takes a Map, a list of [key, value] pairs, or a plain object";
  if (typeof items !== "object" || items === null || isKey(items)) throw new TypeError(rule);
  const isIterable = Symbol.iterator in items;
  // A promise or an async generator has no entries, so nothing would be written.
  if (!isIterable && Object.prototype.toString.call(items) !== "[object Object]") throw new TypeError(rule);
  return Array.from(isIterable ? (items as Iterable<unknown>) : Object.entries(items), (pair) => {
    if (!Array.isArray(pair) || pair.length !== 2) throw new TypeError(rule);
    return { key: nameIn(pair[0]), value: valueIn(pair[1]) };
  });
}

/** Copies the bytes, because the caller may modify them while the call is queued. */
function copyOf(bytes: Uint8Array, rule: string): Uint8Array {
  if (!types.isUint8Array(bytes)) throw new TypeError(`${rule}, not ${typeof bytes}`);
  return Buffer.from(bytes);
}

export function foundIn(found: Found): Found {
  if (!(found instanceof Found)) throw new TypeError(`expected the result of get(), not ${typeof found}`);
  return found;
}

/** Validates a TTL. Returns 0, which selects the bucket's TTL, if there is none. */
export function ttlIn(ttlMs: number | undefined, details: Details = {}, option = "ttlMs"): bigint {
  if (ttlMs === undefined) return 0n;
  // A Date would be read as a TTL of more than 50 years.
  if (types.isDate(ttlMs)) throw new TypeError(`${option} is a duration in milliseconds, not a Date`);
  if (!(ttlMs > 0 && ttlMs < 1e15)) {
    throw new Invalid(`${option} is ${ttlMs}; it must be positive and below 1e15, or omitted`, details);
  }
  return BigInt(Math.ceil(ttlMs));
}

/** Validates a tolerance, and returns that share of the TTL in milliseconds. */
export function toleranceIn(tolerance: number | undefined, ttlMs: bigint, details: Details): bigint {
  if (tolerance === undefined) return 0n;
  if (typeof tolerance !== "number" || !(tolerance >= 0 && tolerance < 1)) {
    throw new Invalid(`tolerance is ${tolerance}; it must be a number of at least 0 and less than 1`, details);
  }
  return BigInt(Math.floor(Number(ttlMs) * tolerance));
}

/** The TTL options of an update. At most one of them is not 0. */
export interface Expiry {
  readonly ttlMs: bigint;
  readonly initialTtlMs: bigint;
}

export function expiryIn(options: UpdateOptions, details: Details): Expiry {
  const ttlMs = ttlIn(options.ttlMs, details);
  const initialTtlMs = ttlIn(options.initialTtlMs, details, "initialTtlMs");
  if (ttlMs && initialTtlMs) throw new Invalid("set either ttlMs or initialTtlMs, not both", details);
  return { ttlMs, initialTtlMs };
}

/** Rejects unknown options: a session with `ttl` instead of `ttlMs` would never expire. */
export function checkOptions(options: object, known: readonly string[]): void {
  const unknown = typeof options === "object" && Object.keys(options).find((name) => !known.includes(name));
  if (unknown === undefined) return;
  const problem = unknown ? `there is no option ${unknown}` : `options are an object, not ${typeof options}`;
  throw new TypeError(`${problem}; this call takes ${known.join(", ")}`);
}

/** Returns when the last sibling expires, in Unix milliseconds; 0 if there is none or one never expires. */
export function latestExpiry(reply: GetResponse): bigint {
  let latest = 0n;
  for (const { expiresAtMs } of reply.versions) {
    if (!expiresAtMs) return 0n;
    if (expiresAtMs > latest) latest = expiresAtMs;
  }
  return latest;
}

/** The `latestExpiry` of each read result, for `touch`. Results of writes have no entry. */
export const readExpiries = new WeakMap<Found, bigint>();

export function foundOut(bucket: string, key: Uint8Array, reply: GetResponse): Found {
  const expiries = [...reply.versions.map((version) => version.expiresAtMs), reply.typedExpiresAtMs];
  const earliest = Math.min(...expiries.filter(Boolean).map(Number));
  const found = new Found({
    bucket,
    key: nameOut(key),
    values: reply.versions.map((version) => version.value),
    context: reply.context,
    deleted: reply.deletedConcurrently,
    expiresAt: earliest <= DATE_MAX_MS ? new Date(earliest) : undefined,
    data: dataOut(reply.typed),
    map: reply.typed?.value.case === "map" ? mapOut(reply.typed.value.value.fields) : undefined,
    fencingToken: Number(reply.info?.fencingToken ?? 0n),
    fallbacksCounted: reply.info?.fallbacksCounted ?? 0,
  });
  readExpiries.set(found, latestExpiry(reply));
  return found;
}

function mapOut(fields: MapField[]): MapValue {
  const map = emptyMap();
  for (const field of fields) {
    const name = nameOut(field.name);
    const data = field.value?.value;
    if (data?.case === "counter") map.counters.set(name, Number(data.value));
    else if (data?.case === "set") map.sets.set(name, new Set(data.value.members.map(nameOut)));
    else if (data?.case === "flag") map.flags.set(name, data.value);
    else if (data?.case === "register") map.registers.set(name, data.value.value);
  }
  return map;
}

/** Returns undefined for a plain value, and for a data type that this release does not support. */
function dataOut(typed: TypedValue | undefined): Data | undefined {
  const data = typed?.value;
  switch (data?.case) {
    case "register":
      return data.value.value;
    case "set":
      return new Set(data.value.members.map(nameOut));
    case "map": {
      const fields = new Map<string, Data>();
      for (const field of data.value.fields) {
        const value = dataOut(field.value);
        if (value !== undefined) fields.set(nameOut(field.name), value);
      }
      return fields;
    }
    default:
      return data?.value;
  }
}
