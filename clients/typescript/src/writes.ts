// What writes send, and what they make of the replies.

import { randomUUID } from "node:crypto";
import { foundOut, nameOut } from "./convert.js";
import { Conflict, DynamoError, Invalid } from "./errors.js";
import { Found } from "./found.js";
import { KeyValue, EnsureBucketRequest_Conflict as Kind } from "./kv_pb.js";
import type { Operation } from "./operation.js";
import { counter, find, get, wrongKind } from "./reads.js";
import type { Policy } from "./types.js";

const POLICIES: Record<Policy, Kind> = {
  siblings: Kind.SIBLINGS,
  lww: Kind.LWW,
  counter: Kind.COUNTER,
  set: Kind.SET,
  map: Kind.MAP,
  flag: Kind.FLAG,
  register: Kind.REGISTER,
};

export interface Put {
  readonly value: Uint8Array;
  readonly context?: Uint8Array;
  readonly ttlMs: bigint;
  /** An absolute expiry, which takes precedence over `ttlMs`. */
  readonly expiresAtMs?: bigint;
}

function newOpId(): string {
  return randomUUID().replaceAll("-", "");
}

/** What all requests to write have. */
function common(operation: Operation) {
  return {
    bucket: operation.settings.bucket,
    key: operation.key,
    opId: Buffer.from(operation.opId || newOpId(), "hex"),
    ...operation.settings.quorum.write,
  };
}

function written(operation: Operation, value: Uint8Array, context: Uint8Array): Found {
  return new Found({ bucket: operation.settings.bucket, key: nameOut(operation.key), values: [value], context });
}

/** Replaces what the context covers. */
export async function put(operation: Operation, what: Put): Promise<Found> {
  const reply = await operation.write(KeyValue.method.put, { ...common(operation), ...what });
  return written(operation, what.value, reply.context);
}

/** Replaces whatever is there. */
export async function overwrite(operation: Operation, what: Put): Promise<Found> {
  for (;;) {
    const { context, leftOut } = await get(operation);
    const found = await put(operation, { ...what, context });
    // What had no room in the reply is replaced in the next round.
    if (!leftOut) return found;
  }
}

export async function putIf(operation: Operation, what: Put): Promise<Found> {
  const request = { put: { ...common(operation), ...what } };
  const { result } = await operation.write(KeyValue.method.putIf, request, (reply) => reply.result.case === "there");
  if (result.case === "written") return written(operation, what.value, result.value.context);
  if (!result.case) throw new Invalid("the node's reply is empty", operation.details());
  throw new Conflict(foundOut(operation.settings.bucket, operation.key, result.value), operation.details());
}

/** Deletes what the context covers; without one, whatever is there. */
export async function remove(operation: Operation, context: Uint8Array | undefined): Promise<void> {
  // Nothing was ever there.
  if (context?.length === 0) return;
  try {
    await operation.write(KeyValue.method.delete, {
      ...common(operation),
      ...(context ? { context } : { force: true }),
    });
  } catch (error) {
    if (!(error instanceof DynamoError && error.reason === "KEY_NOT_FOUND")) throw error;
  }
}

/** Returns the counter after the addition. */
export async function count(
  operation: Operation,
  by: number | bigint,
  again: DynamoError | undefined,
): Promise<number> {
  const whole = Number.isSafeInteger(by) || (typeof by === "bigint" && BigInt.asIntN(64, by) === by);
  if (!whole) throw new Invalid(`a counter takes whole numbers of 64 bits, not ${by}`, operation.details());
  operation.opId = again?.opId || newOpId();
  const reply = await operation.write(KeyValue.method.update, {
    ...common(operation),
    operation: { case: "increment", value: BigInt(by) },
    returnValue: true,
  });
  // Nodes of older releases do not tell the value.
  return reply.typed?.value.case === "counter" ? Number(reply.typed.value.value) : await counter(operation);
}

export async function addMembers(operation: Operation, add: Uint8Array[]): Promise<void> {
  if (add.length === 0) return;
  await operation.write(KeyValue.method.update, { ...common(operation), operation: { case: "set", value: { add } } });
}

export async function removeMembers(operation: Operation, remove: Uint8Array[]): Promise<void> {
  if (remove.length === 0) return;
  const { data, exists, context } = await find(operation);
  if (!exists) return;
  if (!(data instanceof Set)) throw wrongKind(operation, "set");
  const request = { ...common(operation), context, operation: { case: "set", value: { remove } } } as const;
  await operation.write(KeyValue.method.update, request);
}

export async function ensureBucket(operation: Operation, policy: Policy, ttlMs: bigint): Promise<void> {
  if (!Object.hasOwn(POLICIES, policy)) {
    throw new Invalid(`there is no policy ${policy}, but ${Object.keys(POLICIES).join(", ")}`, operation.details());
  }
  const request = { bucket: operation.settings.bucket, conflict: POLICIES[policy], ttlMs };
  await operation.write(KeyValue.method.ensureBucket, request);
}
