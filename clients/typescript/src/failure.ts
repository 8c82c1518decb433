// What the failure of one attempt means. clients/vectors/README.md has the rules.

import { status as Code, type StatusObject } from "@grpc/grpc-js";
import { Denied, type DynamoError, Invalid, type Outcome, Unavailable } from "./errors.js";

const AGAIN = [Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.ABORTED];
/** Without a reason these come from the connection, not from the node. */
const AGAIN_WITHOUT_REASON = [...AGAIN, Code.UNKNOWN, Code.INTERNAL];
const AGAIN_REASONS = ["OVERLOADED", "DISK_FULL"];
const DENIED = [Code.PERMISSION_DENIED, Code.UNAUTHENTICATED];
const INVALID = [Code.INVALID_ARGUMENT, Code.FAILED_PRECONDITION, Code.OUT_OF_RANGE, Code.UNIMPLEMENTED];
const INVALID_REASONS = ["TOO_MANY_SIBLINGS", "VALUE_TOO_LARGE"];
/** Refusals that a node gives before it sends or stores anything. */
const NOT_APPLIED = [...DENIED, ...INVALID, Code.NOT_FOUND, Code.ALREADY_EXISTS, Code.RESOURCE_EXHAUSTED];
/**
 * What grpc-js says if it has not even sent a request: in load-balancer-pick-first.ts, internal-channel.ts and
 * load-balancing-call.ts.
 */
const NOT_SENT = /^No connection established|^Channel closed before call started|Waiting for LB pick$/;
const WORSE: Outcome[] = ["not_applied", "unknown", "partial"];

export function worst(one: Outcome, other: Outcome): Outcome {
  return WORSE.indexOf(one) > WORSE.indexOf(other) ? one : other;
}

export class Failure {
  constructor(
    readonly code: Code,
    readonly message: string,
    readonly reason = "",
    readonly outcome: Outcome = "not_applied",
  ) {}

  static of({ code, details, metadata }: StatusObject): Failure {
    const reason = String(metadata.get("dynamo-reason")[0] ?? "");
    const [told] = metadata.get("dynamo-outcome");
    const unsent = NOT_APPLIED.includes(code) || (!reason && NOT_SENT.test(details));
    const outcome = WORSE.find((known) => known === told) ?? (unsent && !told ? "not_applied" : "unknown");
    return new Failure(code, details.replace(/\. Resolution note: $/, "") || Code[code], reason, outcome);
  }

  /** Whether another node, or the same one later, may do better. */
  get momentary(): boolean {
    return (this.reason ? AGAIN : AGAIN_WITHOUT_REASON).includes(this.code) || AGAIN_REASONS.includes(this.reason);
  }

  /** Whether the node itself has answered. */
  get answered(): boolean {
    return this.reason !== "" || !this.momentary;
  }

  get silent(): boolean {
    return !this.answered && this.code === Code.DEADLINE_EXCEEDED;
  }

  get kind(): typeof DynamoError {
    if (DENIED.includes(this.code)) return Denied;
    return INVALID.includes(this.code) || INVALID_REASONS.includes(this.reason) ? Invalid : Unavailable;
  }
}
