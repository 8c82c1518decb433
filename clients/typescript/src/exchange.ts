// One single-key request: the choice of a primary for each attempt, and hedging. See clients/conformance/routing.md.

import type { DescMessage } from "@bufbuild/protobuf";
import { status as Code } from "@grpc/grpc-js";
import { onAbort } from "./abort.js";
import type { Call, Method } from "./channel.js";
import { clock, setTimeout } from "./clock.js";
import type { Outcome } from "./errors.js";
import { type FailedAttempt, Failure } from "./failure.js";
import type { ResponseInfo } from "./kv_pb.js";
import type { Member } from "./member.js";
import { selectPrimary } from "./ring.js";
import type { Router } from "./router.js";
import type { SentRequest } from "./stream.js";

interface Rules {
  /** Whether a hedge is not allowed, competes with the first attempt, or replaces it. */
  readonly hedge: "never" | "competes" | "replaces";
  /** False if the first primary coordinates the request, so that a node in the client's zone would only forward it. */
  readonly prefersZone: boolean;
  readonly isWrite: boolean;
}

/** The single-key methods, by their `localName`. */
const RULES: Record<string, Rules> = {
  get: { hedge: "competes", prefersZone: true, isWrite: false },
  getLinearizable: { hedge: "competes", prefersZone: false, isWrite: false },
  getAndTouch: { hedge: "replaces", prefersZone: false, isWrite: true },
  put: { hedge: "competes", prefersZone: true, isWrite: true },
  overwrite: { hedge: "competes", prefersZone: true, isWrite: true },
  delete: { hedge: "never", prefersZone: true, isWrite: true },
  update: { hedge: "never", prefersZone: true, isWrite: true },
  putIf: { hedge: "competes", prefersZone: false, isWrite: true },
  updateIf: { hedge: "competes", prefersZone: false, isWrite: true },
  deleteIf: { hedge: "competes", prefersZone: false, isWrite: true },
};

export interface Request<T> {
  readonly method: Method<DescMessage, DescMessage>;
  /** Overrides the rule of the method. */
  readonly prefersZone?: boolean | undefined;
  /** Returns the message of an attempt or of its hedge. */
  build(isHedge: boolean): object;
  /** Records the result of an attempt or of its hedge. */
  onResult?(result: T | Failure, isHedge: boolean): void;
}

/** The result of an attempt and its hedge: a response, or their failures in the order of arrival. */
export type Result<T> = { readonly reply: T } | { readonly failures: FailedAttempt[] };

/** The operation's timeouts and its count of attempts. */
export interface Attempts {
  /** The timeout of an attempt that the operation's deadline does not shorten. */
  readonly fullMs: number;
  /** Returns the timeout for a hedge, or 0 if the operation can start no attempt. */
  hedgeTimeoutMs(): number;
  onHedge(): void;
}

export class Exchange<T> {
  #primaries: readonly Member[] = [];
  readonly #zone: string;
  /** The members and the number of endpoints that were tried since the request last started over. */
  #tried: Member[] = [];
  #endpointsTried = 0;
  /** Set after a member has rejected the stream's credentials or cluster. */
  #needsEndpoint = false;

  private constructor(
    private readonly router: Router,
    private readonly request: Request<T>,
    private readonly rules: Rules,
  ) {
    this.#zone = (request.prefersZone ?? rules.prefersZone) ? router.config.zone : "";
  }

  /** Returns undefined unless the request is a single-key request. */
  static of<T>(router: Router, request: Request<T>): Exchange<T> | undefined {
    const rules = RULES[request.method.localName];
    return rules && new Exchange(router, request, rules);
  }

  /** Returns the member for the next attempt, or undefined if an endpoint is next. */
  select(primaries: readonly Member[], endpointCount: number): Member | undefined {
    if (this.#needsEndpoint) return undefined;
    this.#primaries = primaries;
    let member = selectPrimary(primaries, this.#zone, this.#tried);
    if (!member && this.#endpointsTried >= endpointCount) {
      [this.#tried, this.#endpointsTried] = [[], 0];
      member = selectPrimary(primaries, this.#zone, this.#tried);
    }
    if (!member) this.#endpointsTried++;
    return member;
  }

  /** Runs one attempt at a ready member, and hedges it if it is slow. */
  attempt(first: Member, call: Call, attempts: Attempts): Promise<Result<T>> {
    const { router, request, rules } = this;
    const delay = request.method.localName === "get" ? router.getDelay : router.otherDelay;
    const delayMs = delay.ms;
    const canHedge = router.config.hedging && rules.hedge !== "never";
    const startedAt = clock.now();
    return new Promise((resolve) => {
      /** The attempt at index 0 and its hedge at index 1, while their results count. */
      const awaited: (SentRequest | undefined)[] = [];
      const failures: FailedAttempt[] = [];

      const abandon = (index: number) => {
        const sent = awaited[index];
        if (!sent) return;
        awaited[index] = undefined;
        sent.abandon();
        request.onResult?.(UNANSWERED, index === 1);
      };
      const end = (result: Result<T>) => {
        unsubscribe();
        abandon(0);
        abandon(1);
        resolve(result);
      };
      const onResult = (index: number, member: Member, result: T | Failure) => {
        const sent = awaited[index];
        if (!sent) return;
        awaited[index] = undefined;
        request.onResult?.(result, index === 1);
        if (result instanceof Failure) {
          failures.push({ failure: result, node: member });
          if (!awaited.some(Boolean)) end({ failures });
        } else {
          if (!sent.isLarge) delay.record(clock.now() - startedAt);
          end({ reply: result });
        }
      };
      const send = (index: number, member: Member, timeoutMs: number) => {
        const { stream } = member;
        const isFinal = index === 1 && rules.hedge === "replaces";
        this.#tried.push(member);
        awaited[index] = stream?.send({
          method: request.method,
          message: request.build(index === 1),
          timeoutMs,
          hasFullTimeout: timeoutMs === attempts.fullMs,
          overdueAfterMs: delayMs,
          hedgeAfterMs: canHedge && rules.isWrite && !isFinal ? delayMs : 0,
          traceparent: call.headers.traceparent ?? "",
          onOverdue: () => index === 0 && canHedge && hedge(),
          onSilence: (since) => router.disconnectSilent(since),
          onResult: (result) => {
            if (!(result instanceof Failure) || (result.code !== Code.UNAUTHENTICATED && !result.isForeignCluster)) {
              return onResult(index, member, result as T | Failure);
            }
            if (member.stream === stream) member.disconnect();
            this.#needsEndpoint = true;
            onResult(index, member, retryable(result.message, result.outcome));
          },
        });
      };
      const hedge = () => {
        const member = selectPrimary(this.#primaries, this.#zone, this.#tried);
        const timeoutMs = attempts.hedgeTimeoutMs();
        if (!awaited[0] || timeoutMs === 0) return;
        // After a brief stall of all primaries, the request must not be left with the one that is frozen.
        if (!member || member.isOverdue || !router.hedgeBudget.withdraw()) {
          return void setTimeout(hedge, delayMs).unref();
        }
        attempts.onHedge();
        if (rules.hedge === "replaces") abandon(0);
        send(1, member, timeoutMs);
      };

      send(0, first, call.timeoutMs);
      if (!awaited[0]?.isLarge) router.hedgeBudget.deposit();
      const unsubscribe = onAbort(call.signal, () => end({ failures: [{ failure: UNANSWERED, node: first }] }));
    });
  }

  /** Passes the ring epoch of a response, from a member or an endpoint, to the router. */
  onReply(reply: T): void {
    const { info, result } = reply as { info?: ResponseInfo; result?: { value?: { info?: ResponseInfo } } };
    this.router.onEpoch((info ?? result?.value?.info)?.ringEpoch ?? 0n);
  }
}

const UNANSWERED = retryable("the node has not responded", "unknown");

function retryable(message: string, outcome: Outcome): Failure {
  return new Failure(Code.UNAVAILABLE, message, "", outcome);
}
