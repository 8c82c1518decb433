import type { Found } from "./found.js";

/** What became of a write that failed. */
export type Outcome = "not_applied" | "unknown" | "partial";

const OUTCOMES: Record<Outcome, string> = {
  not_applied: "nothing was written",
  unknown: "it may have been written",
  partial: "some nodes may have written it",
};

/** Characters of a key in a message. */
const KEY_SHOWN = 100;

export type Details = Partial<
  Pick<DynamoError, "operation" | "bucket" | "key" | "reason" | "node" | "attempts" | "outcome" | "opId">
>;

/** A call did not succeed. Whatever could be repeated in its time has been. */
export class DynamoError extends Error {
  override readonly name: string = "DynamoError";
  readonly operation: string;
  readonly bucket: string;
  readonly key: string;
  /** A word for programs, such as `QUORUM_NOT_MET`. Empty if no node gave one. */
  readonly reason: string;
  readonly node: string;
  readonly attempts: number;
  /** Reads have none. */
  readonly outcome: Outcome | undefined;
  /** By which nodes know that a write is a repetition, in hex. Empty if the caller cannot repeat it. */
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

/** Something else is there, and was left so. */
export class Conflict extends DynamoError {
  override readonly name = "Conflict";
  /** What is there. It does not exist if the key was deleted. */
  readonly there: Found;

  constructor(there: Found, details: Details = {}) {
    super(there.exists ? "something else is there" : "it was deleted", { ...details, reason: "CONFLICT" });
    this.there = there;
  }
}

/** The call, or the client's configuration, can never succeed as it is. */
export class Invalid extends DynamoError {
  override readonly name = "Invalid";
}

/** No node could do it in time. Try again later. */
export class Unavailable extends DynamoError {
  override readonly name = "Unavailable";
}

/** The cluster does not know who this client is, or does not let it do this. */
export class Denied extends DynamoError {
  override readonly name = "Denied";
}

function describe(problem: string, { operation, bucket, key = "", reason, node, attempts = 0, outcome }: Details) {
  const join = (between: string, ...parts: (string | false | undefined)[]) => parts.filter(Boolean).join(between);
  // With escapes, so that a key begins no new line in a log.
  const shown = JSON.stringify(key.length > KEY_SHOWN ? `${key.slice(0, KEY_SHOWN)}…` : key).slice(1, -1);
  const what = join(" ", operation, join("/", bucket, shown));
  const times = attempts > 1 && `${attempts} attempts`;
  const more = join(", ", reason, node && `node ${node}`, times, outcome && OUTCOMES[outcome]);
  return join(" ", what && `${what}:`, problem, more && `(${more})`);
}
