import { Invalid } from "./errors.js";

/** The value of a counter, a flag, a register, a set or a map. */
export type Data = bigint | boolean | Uint8Array | Set<string> | Map<string, Data>;

const UTF8 = new TextDecoder("utf-8", { ignoreBOM: true });

/** What a key holds, which may be nothing. */
export class Found {
  readonly bucket: string;
  readonly key: string;
  /** All values. There are several where writers did not see each other: `update` merges them. */
  readonly values: readonly Uint8Array[];
  /** Names what was seen, so that a write replaces that and nothing else. */
  readonly context: Uint8Array;
  /** Somebody deleted the key at the same time as another one wrote it. */
  readonly deleted: boolean;
  /** When the first of the values expires. Only a read tells it. */
  readonly expiresAt: Date | undefined;
  readonly data: Data | undefined;

  constructor(
    fields: Partial<Pick<Found, "bucket" | "key" | "values" | "context" | "deleted" | "expiresAt" | "data">>,
  ) {
    this.bucket = fields.bucket ?? "";
    this.key = fields.key ?? "";
    this.values = fields.values ?? [];
    this.context = fields.context ?? new Uint8Array();
    this.deleted = fields.deleted ?? false;
    this.expiresAt = fields.expiresAt;
    this.data = fields.data;
  }

  get exists(): boolean {
    return this.values.length > 0 || this.data !== undefined;
  }

  /** The value, or undefined for an absent key. Identical siblings count as one. Throws `Invalid` if they differ. */
  get value(): Uint8Array | undefined {
    const count = this.values.length;
    const [first, ...others] = this.values;
    if (first ? others.every((other) => Buffer.compare(other, first) === 0) : !this.exists) return first;
    const problem = count
      ? `there are ${count} values, written at the same time; merge them with update(), or see them in \`values\``
      : "the value is of a data type; see `data`";
    throw new Invalid(problem, { bucket: this.bucket, key: this.key });
  }

  /** `value` as text. */
  text(): string | undefined {
    return this.value && UTF8.decode(this.value);
  }

  /** `value` as JSON. Nothing checks that it is a `T`. */
  json<T = unknown>(): T | undefined {
    const text = this.text();
    return text === undefined ? undefined : JSON.parse(text);
  }
}
