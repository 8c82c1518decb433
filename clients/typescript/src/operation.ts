// The retry loop of one operation, and the error that its caller gets.

import type { DescMessage, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { status as Code } from "@grpc/grpc-js";
import { wait } from "./abort.js";
import type { Call, Channel, Method } from "./channel.js";
import { clock } from "./clock.js";
import { messageOf } from "./config.js";
import { nameOut } from "./convert.js";
import { type Details, type DynamoError, Invalid, type Outcome } from "./errors.js";
import { Exchange, type Request, type Result } from "./exchange.js";
import { type FailedAttempt, Failure, worst } from "./failure.js";
import type { ConcurrencyLimiter, RetryBudget } from "./limiter.js";
import type { Member } from "./member.js";
import type { Node, Nodes } from "./nodes.js";
import type { QuorumFields } from "./quorum.js";
import { type AttemptField, AttemptHistory } from "./retries.js";
import type { Router } from "./router.js";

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
  readonly router: Router;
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

export interface WriteRules<R> {
  /** Identifies responses that mean that nothing was written. */
  readonly isRejection?: (reply: R) => boolean;
  /** Overrides whether the method prefers a primary in the client's zone. */
  readonly prefersZone?: boolean;
}

type Attempt<T> = (channel: Channel, call: Call) => Promise<T | Failure>;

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
  /** Set once a denial is retried, at an endpoint and with freshly read credentials. The next denial is final. */
  #hasRetriedDenial = false;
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
    this.#deadline = clock.now() + this.settings.timeoutMs;
    this.#pauseMs = PAUSE_MIN_MS;
    this.#attemptsByNode.clear();
  }

  read<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
  ): Promise<MessageShape<R>> {
    return this.#send({ method, build: () => request });
  }

  /** Sends a write. `request` builds each attempt, and must keep the op_id. */
  write<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: (attempt: AttemptField) => MessageInitShape<Q>,
    { isRejection, prefersZone }: WriteRules<MessageShape<R>> = {},
  ): Promise<MessageShape<R>> {
    const history = this.history ?? new AttemptHistory();
    return this.#send<MessageShape<R>>({
      method,
      prefersZone,
      build: (isHedge) => request(history.start(isHedge)),
      onResult: (result, isHedge) => {
        // An operation can still fail after a successful write.
        const outcome = result instanceof Failure ? result.outcome : isRejection?.(result) ? "not_applied" : "unknown";
        history.finish(outcome, isHedge);
        this.recordOutcome(outcome);
      },
    });
  }

  recordOutcome(outcome: Outcome): void {
    this.outcome = worst(this.outcome ?? outcome, this.isBatch && outcome === "partial" ? "unknown" : outcome);
  }

  /** Runs attempts, first at the endpoints, until one succeeds. Throws after a permanent failure or the timeout. */
  retry<T>(attempt: Attempt<T>): Promise<T> {
    return this.#retry(attempt, undefined);
  }

  /** Returns the request metadata, with the current token. */
  headers(): Record<string, string> {
    try {
      const { nodes, router } = this.settings.shared;
      const token = nodes.credentials?.token();
      const headers = { ...this.trace, ...router.priority };
      if (token) headers.authorization = `Bearer ${token}`;
      return headers;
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
    return this.#deadline - clock.now();
  }

  /** The timeout of an attempt, which leaves time for a second one. */
  get #fullMs(): number {
    return Math.min(this.settings.attemptTimeoutMs, this.settings.timeoutMs / 2);
  }

  #send<T>(request: Request<T>): Promise<T> {
    const unary: Attempt<T> = async (channel, call) => {
      const message = request.build(false) as MessageInitShape<DescMessage>;
      const result = (await channel.unary(request.method, message, call)) as T | Failure;
      request.onResult?.(result, false);
      return result;
    };
    return this.#retry(unary, Exchange.of(this.settings.shared.router, request));
  }

  /** Runs attempts until one succeeds. With an `exchange`, they go to the key's primaries first. */
  async #retry<T>(attempt: Attempt<T>, exchange: Exchange<T> | undefined): Promise<T> {
    const { nodes, limiter } = this.settings.shared;
    this.#attempts = 0;
    this.#attemptsByNode.clear();
    for (;;) {
      this.#throwIfEnded();
      nodes.refreshIfDue();
      if (nodes.staleRefresh) await wait(this.#fullMs, this.signal, nodes.staleRefresh);
      // Started operations have priority. Otherwise all updates of a burst would read, and time out before writing.
      if (!(await limiter.acquire(this.#hasStarted, this.#remainingMs, this.signal))) continue;
      this.#hasStarted = true;
      let failures: FailedAttempt[] = [];
      let canShedLoad = false;
      try {
        this.#throwIfEnded();
        const result = await this.#startAttempt(attempt, exchange);
        if (result && "reply" in result) {
          exchange?.onReply(result.reply);
          this.#last = this.#lastWithReason = undefined;
          return result.reply;
        }
        failures = result?.failures ?? [];
        this.signal?.throwIfAborted();
        canShedLoad = limiter.canShedLoad || this.hasProgress;
      } finally {
        limiter.release(failures.some(isOverloaded));
      }
      if (failures.length > 0) await this.#backOff(failures, canShedLoad);
      else if (nodes.all.length === 0) {
        await wait(Math.min(NO_ADDRESS_MS, this.#remainingMs), this.signal, nodes.nextLookup);
        const failure = new Failure(Code.UNAVAILABLE, nodes.lookupError);
        if (nodes.all.length === 0) this.#last = { failure, node: undefined };
      }
    }
  }

  /** Returns undefined if no node's address is known yet. */
  #startAttempt<T>(attempt: Attempt<T>, exchange: Exchange<T> | undefined): Promise<Result<T>> | undefined {
    const { nodes, router } = this.settings.shared;
    const timeoutMs = Math.min(this.#fullMs, this.#remainingMs);
    const call = { headers: this.headers(), timeoutMs, signal: this.signal };
    this.hasProgress = false;
    router.onAttempt(call.headers.authorization, this.#fullMs);
    const canUseMembers = !this.#hasRetriedDenial && router.binding.canUseMembers(this.#remainingMs, this.#fullMs);
    if (exchange && canUseMembers) {
      const primaries = router.route(this.settings.bucket, this.key, call.headers.authorization, this.#fullMs);
      const member = exchange.select(primaries, nodes.all.length);
      if (member) return this.#attemptAtMember(exchange, member, call);
    }
    const fallbacks =
      !exchange && canUseMembers
        ? router.fallbackNodes(this.#attemptsByNode, call.headers.authorization, this.#fullMs)
        : [];
    const node = nodes.choose(this.#attemptsByNode, fallbacks);
    return node && this.#attemptAtEndpoint(attempt, node, call);
  }

  #attemptAtMember<T>(exchange: Exchange<T>, member: Member, call: Call): Promise<Result<T>> {
    this.#attempts++;
    return exchange.attempt(member, call, {
      fullMs: this.#fullMs,
      hedgeTimeoutMs: () => (this.#remainingMs < ATTEMPT_MIN_MS ? 0 : Math.min(this.#fullMs, this.#remainingMs)),
      onHedge: () => this.#attempts++,
    });
  }

  async #attemptAtEndpoint<T>(attempt: Attempt<T>, node: Node, call: Call): Promise<Result<T>> {
    const { nodes, router } = this.settings.shared;
    const startedAt = clock.now();
    this.#attemptsByNode.set(node, (this.#attemptsByNode.get(node) ?? 0) + 1);
    this.#attempts++;
    const result = await attempt(nodes.channel(node), router.binding.withCluster(call));
    if (!(result instanceof Failure)) {
      nodes.onResponse(node);
      return { reply: result };
    }
    this.signal?.throwIfAborted();
    if (result.isForeignCluster) router.binding.onForeignEndpoint(node);
    else if (result.isFromNode) nodes.onResponse(node);
    // An attempt that the operation's deadline cut short is no evidence against the node.
    else if (!result.isTimeout || call.timeoutMs === this.#fullMs) {
      nodes.eject(node, startedAt, result.isTimeout, this.#attempts > 1);
    }
    return { failures: [{ failure: result, node }] };
  }

  /** Pauses after the failures of an attempt and its hedge, or throws if the operation must not be retried. */
  async #backOff(failures: FailedAttempt[], canShedLoad: boolean): Promise<void> {
    const permanent = failures.find(({ failure }) => !failure.isRetryable);
    this.#last = permanent ?? failures.at(-1);
    this.#lastWithReason = failures.findLast(({ failure }) => failure.reason) ?? this.#lastWithReason;
    if (permanent?.failure.isDenial && !this.#hasRetriedDenial && this.settings.shared.nodes.recoverFromDenial()) {
      this.#hasRetriedDenial = true;
      return;
    }
    const pauseMs = Math.random() * this.#pauseMs;
    this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSE_MAX_MS);
    // Rejections are expected, and need no budget, while the client can still reduce its load: the limiter probes above
    // the nodes' capacity, and a single batch can exceed it.
    const needsBudget = failures.some(isOverloaded) && !canShedLoad;
    const canRetry = !permanent && (!needsBudget || this.settings.shared.budget.withdraw());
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

function isOverloaded({ failure }: FailedAttempt): boolean {
  return failure.reason === "OVERLOADED";
}
