// Classifies the failure of one attempt. clients/conformance/README.md specifies the rules.

import { status as Code, type StatusObject } from "@grpc/grpc-js";
import { Denied, type DynamoError, Invalid, type Outcome, Unavailable } from "./errors.js";
import { type Error as EntryError, WriteOutcome_State as State } from "./kv_pb.js";

const RETRYABLE = [Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.ABORTED];
/** Without a reason, these codes come from the transport rather than from the node. */
const RETRYABLE_WITHOUT_REASON = [...RETRYABLE, Code.UNKNOWN, Code.INTERNAL];
const RETRYABLE_REASONS = ["OVERLOADED", "DISK_FULL", "FOREIGN_CLUSTER"];
const DENIED = [Code.PERMISSION_DENIED, Code.UNAUTHENTICATED];
const INVALID = [Code.INVALID_ARGUMENT, Code.FAILED_PRECONDITION, Code.OUT_OF_RANGE, Code.UNIMPLEMENTED];
const INVALID_REASONS = ["TOO_MANY_SIBLINGS", "VALUE_TOO_LARGE"];
/** Codes that a node returns before it forwards or stores anything. */
const NOT_APPLIED = [...DENIED, ...INVALID, Code.NOT_FOUND, Code.ALREADY_EXISTS, Code.RESOURCE_EXHAUSTED];
/**
 * The messages of grpc-js for a request that was never sent: see load-balancer-pick-first.ts, internal-channel.ts and
 * load-balancing-call.ts.
 */
const NOT_SENT = /^No connection established|^Channel closed before call started|Waiting for LB pick$/;
const BY_SEVERITY: Outcome[] = ["not_applied", "unknown", "partial"];
const OUTCOMES: Partial<Record<State, Outcome>> = { [State.NOT_APPLIED]: "not_applied", [State.PARTIAL]: "partial" };

/** The reason and the start of the message for a node that lacks a call or a response field. */
export const OLDER_RELEASE = "OLDER_RELEASE";
export const NODE_TOO_OLD = "the node is too old for this client and must be upgraded";

export interface FailedAttempt {
  readonly failure: Failure;
  /** The endpoint or member, which formats as its address. */
  readonly node: object | undefined;
}

export function worst(a: Outcome, b: Outcome): Outcome {
  return BY_SEVERITY.indexOf(a) > BY_SEVERITY.indexOf(b) ? a : b;
}

export class Failure {
  constructor(
    readonly code: Code,
    readonly message: string,
    readonly reason = "",
    readonly outcome: Outcome = "not_applied",
  ) {}

  static fromStatus({ code, details, metadata }: StatusObject): Failure {
    const trailer = (name: string) => String(metadata.get(name)[0] ?? "");
    const message = details.replace(/\. Resolution note: $/, "");
    const reason = trailer("dynamo-reason");
    const outcome = trailer("dynamo-outcome") || (!reason && NOT_SENT.test(details) ? "not_applied" : "");
    return Failure.fromTrailers(code, message, reason, outcome);
  }

  /** `reason` and `outcome` are empty if the trailer is missing. */
  static fromTrailers(code: Code, message: string, reason: string, outcome: string): Failure {
    if (code === Code.UNIMPLEMENTED) {
      const cause = "it does not implement the call, or the address is not a node's client port";
      return new Failure(code, `${NODE_TOO_OLD}: ${cause}`, OLDER_RELEASE);
    }
    const fallback = !outcome && NOT_APPLIED.includes(code) ? "not_applied" : "unknown";
    return new Failure(code, message || Code[code], reason, BY_SEVERITY.find((known) => known === outcome) ?? fallback);
  }

  /** Converts the error of one entry in a batch or on a stream. */
  static fromEntry({ code, message, reason, outcome }: EntryError): Failure {
    return Failure.fromTrailers(code, message, reason, outcome?.state ? (OUTCOMES[outcome.state] ?? "unknown") : "");
  }

  /** Whether another node, or a later attempt, may succeed. */
  get isRetryable(): boolean {
    const codes = this.reason ? RETRYABLE : RETRYABLE_WITHOUT_REASON;
    return codes.includes(this.code) || RETRYABLE_REASONS.includes(this.reason);
  }

  /** Whether the node responded, as opposed to a transport failure. */
  get isFromNode(): boolean {
    return this.reason !== "" || !this.isRetryable;
  }

  /** Whether the attempt timed out without a response. */
  get isTimeout(): boolean {
    return !this.isFromNode && this.code === Code.DEADLINE_EXCEEDED;
  }

  get isForeignCluster(): boolean {
    return this.reason === "FOREIGN_CLUSTER";
  }

  get isDenial(): boolean {
    return DENIED.includes(this.code);
  }

  get errorClass(): typeof DynamoError {
    if (this.isDenial) return Denied;
    if (this.isForeignCluster) return Unavailable;
    return INVALID.includes(this.code) || INVALID_REASONS.includes(this.reason) ? Invalid : Unavailable;
  }
}
