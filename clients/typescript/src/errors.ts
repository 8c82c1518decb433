import type { Found } from "./found.js";

/** The outcome of a failed write. */
export type Outcome = "not_applied" | "unknown" | "partial";

const OUTCOMES: Record<Outcome, string> = {
  not_applied: "nothing was written",
  unknown: "it may have been written",
  partial: "some nodes may have written it",
};

/** The maximum number of characters of a key in a message. */
const KEY_CHARS_MAX = 100;

export type Details = Partial<
  Pick<DynamoError, "operation" | "bucket" | "key" | "reason" | "node" | "attempts" | "outcome" | "opId">
>;

/** A failed call. Retryable failures have already been retried. */
export class DynamoError extends Error {
  override readonly name: string = "DynamoError";
  readonly operation: string;
  readonly bucket: string;
  readonly key: string;
  /** The machine-readable reason, such as `QUORUM_NOT_MET`. Empty if no node returned one. */
  readonly reason: string;
  readonly node: string;
  readonly attempts: number;
  /** Undefined for reads. */
  readonly outcome: Outcome | undefined;
  /** The write's idempotency key, in hex. Empty unless the call has the option `again`. */
  readonly opId: string;

  constructor(problem: string, details: Details = {}) {
    super(describe(problem, details));
    this.operation = details.operation ?? "";
    this.bucket = details.bucket ?? "";
    this.key = details.key ?? "";
    this.reason = details.reason ?? "";
    this.node = details.node ?? "";
    this.attempts = details.attempts ?? 0;
    this.outcome = details.outcome;
    this.opId = details.opId ?? "";
  }
}

/** The condition of a conditional write failed. */
export class Conflict extends DynamoError {
  override readonly name = "Conflict";
  /** The current state of the key, which is absent if it was deleted or has expired. */
  readonly current: Found;
  /** The released name of `current`. */
  readonly there: Found;

  constructor(current: Found, details: Details = {}, problem?: string) {
    const usual = current.exists ? "the key already exists or has changed" : "the key was deleted or has expired";
    super(problem ?? usual, { ...details, reason: "CONFLICT" });
    this.current = current;
    this.there = current;
  }
}

/** The arguments or the client's configuration are invalid, so a retry cannot succeed. */
export class Invalid extends DynamoError {
  override readonly name = "Invalid";
}

/** The cluster could not serve the call within its timeout. A later retry may succeed. */
export class Unavailable extends DynamoError {
  override readonly name = "Unavailable";
}

/** Authentication or authorization failed. */
export class Denied extends DynamoError {
  override readonly name = "Denied";
}

function describe(problem: string, { operation, bucket, key = "", reason, node, attempts = 0, outcome }: Details) {
  const join = (separator: string, ...parts: (string | false | undefined)[]) => parts.filter(Boolean).join(separator);
  // Escaped, so that a key cannot start a new line in a log.
  const escapedKey = JSON.stringify(key.length > KEY_CHARS_MAX ? `${key.slice(0, KEY_CHARS_MAX)}…` : key).slice(1, -1);
  const subject = join(" ", operation, join("/", bucket, escapedKey));
  const times = attempts > 1 && `${attempts} attempts`;
  const suffix = join(", ", reason, node && `node ${node}`, times, outcome && OUTCOMES[outcome]);
  return join(" ", subject && `${subject}:`, problem, suffix && `(${suffix})`);
}
