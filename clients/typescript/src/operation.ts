// One operation: which attempts it makes, and what its caller is told in the end.

import type { DescMessage, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { status as Code } from "@grpc/grpc-js";
import { wait } from "./abort.js";
import type { Call, Channel, Method } from "./channel.js";
import { messageOf } from "./config.js";
import { nameOut } from "./convert.js";
import { type Details, type DynamoError, Invalid, type Outcome } from "./errors.js";
import { Failure, worst } from "./failure.js";
import type { Budget, Gate } from "./load.js";
import type { Node, Nodes } from "./nodes.js";
import type { QuorumFields } from "./quorum.js";

/** The first pause before another attempt is random up to this; the bound doubles up to the second. */
export const PAUSE_MIN_MS = 20;
export const PAUSE_MAX_MS = 500;
/** No node answers in less. */
const ATTEMPT_MIN_MS = 5;
/** Between two looks whether an address is known by now. */
export const NO_ADDRESS_MS = 100;

/** What a client shares with those that `withOptions` has made of it. */
export interface Shared {
  readonly nodes: Nodes;
  readonly budget: Budget;
  readonly gate: Gate;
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

interface Failed {
  readonly failure: Failure;
  readonly node: Node | undefined;
}

export class Operation {
  /** The one that errors name. */
  key: Uint8Array;
  /** Set for a write, so that errors tell what became of it, also those before it is sent. */
  outcome: Outcome | undefined;
  opId = "";
  #attempts = 0;
  #begun = false;
  #deadline = 0;
  #pauseMs = 0;
  #asked = new Map<Node, number>();
  #last: Failed | undefined;
  /** The last failure with a reason. */
  #said: Failed | undefined;

  constructor(
    readonly settings: Settings,
    private readonly name: string,
    key: Uint8Array,
    readonly signal: AbortSignal | undefined,
    private readonly trace: Record<string, string> = {},
  ) {
    this.key = key;
    settings.shared.budget.earn();
    this.renew();
  }

  /** Something was achieved: the time begins anew for what is left to do. */
  renew(): void {
    this.#deadline = performance.now() + this.settings.timeoutMs;
    this.#pauseMs = PAUSE_MIN_MS;
    this.#asked.clear();
  }

  read<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
  ): Promise<MessageShape<R>> {
    return this.repeat((channel, call) => channel.unary(method, request, call));
  }

  /** `refused` says whether a reply means that nothing was written. */
  write<Q extends DescMessage, R extends DescMessage>(
    method: Method<Q, R>,
    request: MessageInitShape<Q>,
    refused?: (reply: MessageShape<R>) => boolean,
  ): Promise<MessageShape<R>> {
    return this.repeat(async (channel, call) => {
      const answer = await channel.unary(method, request, call);
      // An operation can still fail after a write that succeeded.
      const outcome = answer instanceof Failure ? answer.outcome : refused?.(answer) ? "not_applied" : "unknown";
      this.outcome = worst(this.outcome ?? outcome, outcome);
      return answer;
    });
  }

  /** Makes attempts until one succeeds, or the time is over. */
  async repeat<T>(attempt: (channel: Channel, call: Call) => Promise<T | Failure>): Promise<T> {
    const { nodes, gate } = this.settings.shared;
    // Time is left for a second attempt.
    const fullMs = Math.min(this.settings.attemptTimeoutMs, this.settings.timeoutMs / 2);
    this.#attempts = 0;
    for (;;) {
      this.#check();
      // What has begun is finished first. Else, in a crowd, all puts would read and none would have the time to write.
      if (!(await gate.enter(this.#begun, this.#leftMs, this.signal))) continue;
      this.#begun = true;
      let node: Node | undefined;
      let answer: T | Failure | undefined;
      try {
        this.#check();
        node = nodes.choose(this.#asked);
        if (node) {
          const call = { headers: this.headers(), timeoutMs: Math.min(fullMs, this.#leftMs), signal: this.signal };
          const began = performance.now();
          this.#asked.set(node, (this.#asked.get(node) ?? 0) + 1);
          this.#attempts++;
          answer = await attempt(nodes.channel(node), call);
          if (!(answer instanceof Failure)) {
            nodes.answered(node);
            this.#last = this.#said = undefined;
            return answer;
          }
          this.signal?.throwIfAborted();
          if (answer.answered) nodes.answered(node);
          // An attempt that ended with the time of the operation may have been too short for any node.
          else if (!answer.silent || call.timeoutMs === fullMs) nodes.putAside(node, began, answer.silent);
        }
      } finally {
        gate.leave(answer instanceof Failure && answer.reason === "OVERLOADED");
      }
      if (answer instanceof Failure) await this.failed(answer, node);
      else {
        await wait(Math.min(NO_ADDRESS_MS, this.#leftMs), this.signal, nodes.news);
        if (nodes.all.length === 0) this.#last = { failure: new Failure(Code.UNAVAILABLE, nodes.problem), node };
      }
    }
  }

  /** Waits before the next attempt. Throws what the caller is told, if there should be none. */
  async failed(failure: Failure, node?: Node): Promise<void> {
    this.#last = { failure, node };
    if (failure.reason) this.#said = this.#last;
    const pauseMs = Math.random() * this.#pauseMs;
    this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSE_MAX_MS);
    const again = failure.momentary && (failure.reason !== "OVERLOADED" || this.settings.shared.budget.take());
    if (!again || pauseMs > this.#leftMs - ATTEMPT_MIN_MS) throw this.#error();
    await wait(pauseMs, this.signal);
  }

  /** With the token of this moment. */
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

  get #leftMs(): number {
    return this.#deadline - performance.now();
  }

  #check(): void {
    this.signal?.throwIfAborted();
    if (this.settings.shared.closing.signal.aborted) throw new Invalid("the client is closed", this.details());
    if (this.#leftMs < ATTEMPT_MIN_MS) throw this.#error();
  }

  /** The last failure; if that is only a connection that broke, what a node has said before. */
  #error(): DynamoError {
    const late = { failure: new Failure(Code.DEADLINE_EXCEEDED, "no time was left to ask a node"), node: undefined };
    const last = this.#last ?? late;
    const { failure, node } = last.failure.momentary ? (this.#said ?? last) : last;
    return new failure.kind(failure.message, { ...this.details(), reason: failure.reason, node: String(node ?? "") });
  }
}
