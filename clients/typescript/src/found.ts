import { Invalid } from "./errors.js";

/** The value of a CRDT: a counter, flag, register, set or map. */
export type Data = bigint | boolean | Uint8Array | Set<string> | Map<string, Data>;

/** The fields of a map, by type. One name can have a field of each type. Counters are rounded beyond 2^53. */
export interface MapValue {
  readonly counters: Map<string, number>;
  readonly sets: Map<string, Set<string>>;
  readonly flags: Map<string, boolean>;
  readonly registers: Map<string, Uint8Array>;
}

export function emptyMap(): MapValue {
  return { counters: new Map(), sets: new Map(), flags: new Map(), registers: new Map() };
}

const UTF8 = new TextDecoder("utf-8", { ignoreBOM: true });

/** The state of a key, which may be absent, as returned by a read, a write or a watch. */
export class Found {
  readonly bucket: string;
  readonly key: string;
  /** All plain values. Concurrent writes leave several (siblings), which `update` merges. */
  readonly values: readonly Uint8Array[];
  /** The opaque causal context. A write with this context replaces exactly these values. */
  readonly context: Uint8Array;
  /** True if a delete was concurrent with one of the values. */
  readonly deleted: boolean;
  /** The earliest expiry of the values. The result of a write does not include it. */
  readonly expiresAt: Date | undefined;
  /** The value of a CRDT of any type, with exact counters. For a map, it has only one field of each name. */
  readonly data: Data | undefined;
  /** The fields, if the key holds a map. */
  readonly map: MapValue | undefined;
  /**
   * A number that increases with every conditional put or delete of the key. Set in the results of conditional writes
   * and of `getLinearizable`, and in conflicts. It is 0 in other results, and for a value that was written
   * unconditionally.
   */
  readonly fencingToken: number;
  /** The number of fallback nodes in the quorum. If it is not 0 (a sloppy quorum), the values may be stale. */
  readonly fallbacksCounted: number;

  constructor(
    fields: Partial<
      Pick<
        Found,
        | "bucket"
        | "key"
        | "values"
        | "context"
        | "deleted"
        | "expiresAt"
        | "data"
        | "map"
        | "fencingToken"
        | "fallbacksCounted"
      >
    >,
  ) {
    this.bucket = fields.bucket ?? "";
    this.key = fields.key ?? "";
    this.values = fields.values ?? [];
    this.context = fields.context ?? new Uint8Array();
    this.deleted = fields.deleted ?? false;
    this.expiresAt = fields.expiresAt;
    this.data = fields.data;
    this.map = fields.map;
    this.fencingToken = fields.fencingToken ?? 0;
    this.fallbacksCounted = fields.fallbacksCounted ?? 0;
  }

  /** Whether the key holds a plain value or a CRDT. */
  get exists(): boolean {
    return this.values.length > 0 || this.data !== undefined;
  }

  /** The count, if the key holds a counter. It is rounded beyond 2^53; `data` is exact. */
  get counter(): number | undefined {
    return typeof this.data === "bigint" ? Number(this.data) : undefined;
  }

  /** The members, if the key holds a set. */
  get set(): Set<string> | undefined {
    return this.data instanceof Set ? this.data : undefined;
  }

  /** The state, if the key holds a flag. */
  get flag(): boolean | undefined {
    return typeof this.data === "boolean" ? this.data : undefined;
  }

  /** The value, if the key holds a register. */
  get register(): Uint8Array | undefined {
    return ArrayBuffer.isView(this.data) ? this.data : undefined;
  }

  /** The value, or undefined for an absent key. Identical siblings count as one. Throws `Invalid` if they differ. */
  get value(): Uint8Array | undefined {
    const count = this.values.length;
    const [first, ...others] = this.values;
    if (first ? others.every((other) => Buffer.compare(other, first) === 0) : !this.exists) return first;
    const problem = count
      ? `the key has ${count} values from concurrent writes; merge them with update(), or read \`values\``
      : "the key holds a CRDT; read `counter`, `set`, `flag`, `register` or `map`";
    throw new Invalid(problem, { bucket: this.bucket, key: this.key });
  }

  /** Decodes `value` as UTF-8. */
  text(): string | undefined {
    return this.value && UTF8.decode(this.value);
  }

  /** Parses `value` as JSON, without checking that it is a `T`. */
  json<T = unknown>(): T | undefined {
    const text = this.text();
    return text === undefined ? undefined : JSON.parse(text);
  }
}
