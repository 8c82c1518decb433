// Keys, values and options on their way in and out. Callers in plain JavaScript have no compiler to tell them of a
// mistake, so types are checked here.

import { isUtf8 } from "node:buffer";
import { types } from "node:util";
import { Invalid } from "./errors.js";
import { type Data, Found } from "./found.js";
import type { GetResponse, TypedValue } from "./kv_pb.js";
import type { Key, Value } from "./types.js";

const HALF_OF_A_PAIR = /(\p{Surrogate})/u;
/** Bytes that are no UTF-8 become characters from here on, which no text has (https://peps.python.org/pep-0383). */
const ESCAPES = 0xdc00;
/** What a Date can hold. */
const LAST_MS = 8.64e15;

/** A name as text. One that is no UTF-8 survives the way there and back. */
export function nameOut(name: Uint8Array): string {
  if (isUtf8(name)) return Buffer.from(name).toString();
  return Array.from(name, (byte) => String.fromCharCode(byte < 0x80 ? byte : ESCAPES + byte)).join("");
}

export function nameIn(name: Key): Uint8Array {
  if (typeof name !== "string") return copyOf(name, "a key or a member is a string or a Uint8Array");
  if (!HALF_OF_A_PAIR.test(name)) return Buffer.from(name);
  const parts = name.split(HALF_OF_A_PAIR).map((part, at) => {
    if (at % 2 === 0) return Buffer.from(part);
    const byte = part.charCodeAt(0) - ESCAPES;
    // UTF-8 would make the same key of all such.
    if (byte < 0x80 || byte > 0xff) throw new Invalid("the text has half of a surrogate pair", { key: name });
    return Buffer.of(byte);
  });
  return Buffer.concat(parts);
}

export function namesIn(names: Key | Iterable<Key>): Uint8Array[] {
  return isKey(names) || !names?.[Symbol.iterator] ? [nameIn(names as Key)] : Array.from(names, nameIn);
}

export function isKey(what: unknown): what is Key {
  return typeof what === "string" || types.isUint8Array(what);
}

export function valueIn(value: Value): Uint8Array {
  if (typeof value === "string") return Buffer.from(value);
  return copyOf(value, "a value is a string, such as JSON.stringify() makes, or a Uint8Array");
}

/** The caller may change its bytes while the call waits. */
function copyOf(bytes: Uint8Array, rule: string): Uint8Array {
  if (!types.isUint8Array(bytes)) throw new TypeError(`${rule}, not ${typeof bytes}`);
  return Buffer.from(bytes);
}

export function foundIn(found: Found): Found {
  if (!(found instanceof Found)) throw new TypeError(`what get() has found is needed, not ${typeof found}`);
  return found;
}

/** 0: as the bucket says. */
export function ttlIn(ttlMs: number | undefined): bigint {
  if (ttlMs === undefined) return 0n;
  // A Date would be read as a TTL of more than 50 years.
  if (types.isDate(ttlMs)) throw new TypeError("ttlMs is a duration in milliseconds, not a Date");
  if (!(ttlMs > 0 && ttlMs < 1e15)) {
    throw new Invalid(`ttlMs is ${ttlMs}; it must be more than 0, and is left out for values that stay`);
  }
  return BigInt(Math.ceil(ttlMs));
}

/** Refuses options that do not exist: a session with `ttl` in place of `ttlMs` would stay for ever. */
export function checkOptions(options: object, known: readonly string[]): void {
  const other = typeof options === "object" && Object.keys(options).find((name) => !known.includes(name));
  if (other === undefined) return;
  const problem = other ? `there is no option ${other}` : `options are an object, not ${typeof options}`;
  throw new TypeError(`${problem}; this call takes ${known.join(", ")}`);
}

export function foundOut(bucket: string, key: Uint8Array, reply: GetResponse): Found {
  const ends = [...reply.versions.map((version) => version.expiresAtMs), reply.typedExpiresAtMs];
  const end = Math.min(...ends.filter(Boolean).map(Number));
  return new Found({
    bucket,
    key: nameOut(key),
    values: reply.versions.map((version) => version.value),
    context: reply.context,
    deleted: reply.deletedConcurrently,
    expiresAt: end <= LAST_MS ? new Date(end) : undefined,
    data: dataOut(reply.typed),
  });
}

/** Undefined also for a data type that this release does not know. */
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
