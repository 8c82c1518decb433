// The retry loop of one operation, and the error that its caller gets.

import type { DescMessage, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { status as Code } from "@grpc/grpc-js";
import { wait } from "./abort.js";
import type { Call, Channel, Method } from "./channel.js";
import { messageOf } from "./config.js";
import { nameOut } from "./convert.js";
import { type Details, type DynamoError, Invalid, type Outcome } from "./errors.js";
import { Failure, worst } from "./failure.js";
import type { ConcurrencyLimiter, RetryBudget } from "./limiter.js";
import type { Node, Nodes } from "./nodes.js";
import type { QuorumFields } from "./quorum.js";
import { type AttemptField, AttemptHistory } from "./retries.js";

/** Exponential backoff with full jitter: the upper bound of the pause doubles from the minimum to the maximum. */
export const PAUSE_MIN_MS = 20;
export const PAUSE_MAX_MS = 500;
/** An attempt with less time than this is not started. */
const ATTEMPT_MIN_MS = 5;
/** The polling interval while no node address is known. */
export const NO_ADDRESS_MS = 100;

/** The state that a client shares with the clients that `withOptions` derives from it. */
export interface Shared {
  readonly nodes: Nodes;
  readonly budget: RetryBudget;
  readonly limiter: ConcurrencyLimiter;
  readonly closing: AbortController;
}

export interface Settings {
  readonly shared: Shared;
  readonly bucket: string;
  readonly timeoutMs: number;
  readonly attemptTimeoutMs: number;
  readonly silenceMs: number;
  readonly quorum: QuorumFields;
}

interface FailedAttempt {
  readonly failure: Failure;
  readonly node: Node | undefined;
}

export class Operation {
  /** The current key, which errors report. */
  key: Uint8Array;
  /** The outcome so far. Writes set it at the start, so that errors before the first request have one too. */
  outcome: Outcome | undefined;
  /** A batch write reports `unknown` instead of `partial`, which describes the replicas of a single key. */
  isBatch = false;
  /** Set by a batch attempt that completed some of its entries, so that its retry is smaller. */
  hasProgress = false;
  /** The op_id and the attempts of a write that a later call can retry. Otherwise each request has its own. */
  opId = "";
  history: AttemptHistory | undefined;
  #attempts = 0;
  #hasStarted = false;
  #deadline = 0;
  #pauseMs = 0;
  #attemptsByNode = new Map<Node, number>();
  #last: FailedAttempt | undefined;
  #lastWithReason: FailedAttempt | undefined;

  constructor(
    readonly settings: Settings,
    private readonly name: string,
    key: Uint8Array,
    readonly signal: AbortSignal | undefined,
    private readonly trace: Record<string, string> = {},
  ) {
    this.key = key;
    settings.shared.budget.deposit();
    this.restartTimeout();
  }

  /** Gives the next step of a multi-step operation a full timeout, and resets the backoff. */
  restartTimeout(): void {
    this.#deadline = performance.now() + this.settings.timeoutMs;
    this.#pauseMs = PAUSE_MIN_MS;
    this.#attemptsByNode.clear();
  }

  read<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
  ): Promise<MessageShape<R>> {
    return this.retry((channel, call) => channel.unary(method, request, call));
  }

  /**
   * Sends a write. `request` builds each attempt, and must keep the op_id. `isRejection` identifies responses that mean
   * that nothing was written.
   */
  write<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: (attempt: AttemptField) => MessageInitShape<Q>,
    isRejection?: (reply: MessageShape<R>) => boolean,
  ): Promise<MessageShape<R>> {
    const history = this.history ?? new AttemptHistory();
    return this.retry(async (channel, call) => {
      const result = await channel.unary(method, request(history.start()), call);
      // An operation can still fail after a successful write.
      const outcome = result instanceof Failure ? result.outcome : isRejection?.(result) ? "not_applied" : "unknown";
      history.finish(outcome);
      this.recordOutcome(outcome);
      return result;
    });
  }

  recordOutcome(outcome: Outcome): void {
    this.outcome = worst(this.outcome ?? outcome, this.isBatch && outcome === "partial" ? "unknown" : outcome);
  }

  /** Runs attempts until one succeeds. Throws after a permanent failure or the timeout. */
  async retry<T>(attempt: (channel: Channel, call: Call) => Promise<T | Failure>): Promise<T> {
    const { nodes, limiter } = this.settings.shared;
    // Leaves time for a second attempt.
    const fullMs = Math.min(this.settings.attemptTimeoutMs, this.settings.timeoutMs / 2);
    this.#attempts = 0;
    for (;;) {
      this.#throwIfEnded();
      // Started operations have priority. Otherwise all puts of a burst would read, and time out before writing.
      if (!(await limiter.acquire(this.#hasStarted, this.#remainingMs, this.signal))) continue;
      this.#hasStarted = true;
      let node: Node | undefined;
      let result: T | Failure | undefined;
      let canShedLoad = false;
      try {
        this.#throwIfEnded();
        node = nodes.choose(this.#attemptsByNode);
        if (node) {
          const call = { headers: this.headers(), timeoutMs: Math.min(fullMs, this.#remainingMs), signal: this.signal };
          const startedAt = performance.now();
          this.#attemptsByNode.set(node, (this.#attemptsByNode.get(node) ?? 0) + 1);
          this.#attempts++;
          this.hasProgress = false;
          result = await attempt(nodes.channel(node), call);
          if (!(result instanceof Failure)) {
            nodes.onResponse(node);
            this.#last = this.#lastWithReason = undefined;
            return result;
          }
          this.signal?.throwIfAborted();
          canShedLoad = limiter.canShedLoad || this.hasProgress;
          if (result.isFromNode) nodes.onResponse(node);
          // An attempt that the operation's deadline cut short is no evidence against the node.
          else if (!result.isTimeout || call.timeoutMs === fullMs) {
            nodes.eject(node, startedAt, result.isTimeout, this.#attempts > 1);
          }
        }
      } finally {
        limiter.release(result instanceof Failure && result.reason === "OVERLOADED");
      }
      if (result instanceof Failure) await this.#backOff({ failure: result, node }, canShedLoad);
      else {
        await wait(Math.min(NO_ADDRESS_MS, this.#remainingMs), this.signal, nodes.nextLookup);
        if (nodes.all.length === 0) this.#last = { failure: new Failure(Code.UNAVAILABLE, nodes.lookupError), node };
      }
    }
  }

  /** Returns the request metadata, with the current token. */
  headers(): Record<string, string> {
    try {
      const token = this.settings.shared.nodes.credentials?.token();
      return token ? { ...this.trace, authorization: `Bearer ${token}` } : this.trace;
    } catch (error) {
      throw new Invalid(messageOf(error), this.details());
    }
  }

  details(): Details {
    return {
      operation: this.name,
      bucket: this.settings.bucket || "default",
      key: nameOut(this.key),
      attempts: this.#attempts,
      outcome: this.outcome,
      opId: this.opId,
    };
  }

  get #remainingMs(): number {
    return this.#deadline - performance.now();
  }

  /** Pauses before the next attempt, or throws the operation's error if it must not be retried. */
  async #backOff(attempt: FailedAttempt, canShedLoad: boolean): Promise<void> {
    const { failure } = attempt;
    this.#last = attempt;
    if (failure.reason) this.#lastWithReason = attempt;
    const pauseMs = Math.random() * this.#pauseMs;
    this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSE_MAX_MS);
    // Rejections are expected, and need no budget, while the client can still reduce its load: the limiter probes above
    // the nodes' capacity, and a single batch can exceed it.
    const needsBudget = failure.reason === "OVERLOADED" && !canShedLoad;
    const canRetry = failure.isRetryable && (!needsBudget || this.settings.shared.budget.withdraw());
    if (!canRetry || pauseMs > this.#remainingMs - ATTEMPT_MIN_MS) throw this.#error();
    await wait(pauseMs, this.signal);
  }

  #throwIfEnded(): void {
    this.signal?.throwIfAborted();
    if (this.settings.shared.closing.signal.aborted) throw new Invalid("the client is closed", this.details());
    if (this.#remainingMs < ATTEMPT_MIN_MS) throw this.#error();
  }

  /** Reports the last failure. If that is a transport failure, an earlier error from a node takes precedence. */
  #error(): DynamoError {
    const unsent = new Failure(Code.DEADLINE_EXCEEDED, "timed out before a request could be sent");
    const last = this.#last ?? { failure: unsent, node: undefined };
    const { failure, node } = last.failure.isRetryable ? (this.#lastWithReason ?? last) : last;
    const details = { ...this.details(), reason: failure.reason, node: String(node ?? "") };
    return new failure.errorClass(failure.message, details);
  }
}
