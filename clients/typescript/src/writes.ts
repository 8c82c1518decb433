// Single-key writes of plain values, and bucket creation.

import { randomUUID } from "node:crypto";
import { foundOut, nameOut } from "./convert.js";
import { Conflict, DynamoError, Invalid } from "./errors.js";
import { Found } from "./found.js";
import { KeyValue, EnsureBucketRequest_Conflict as Rule } from "./kv_pb.js";
import type { Operation } from "./operation.js";
import { get } from "./reads.js";
import type { Policy } from "./types.js";

const POLICIES: Record<Policy, Rule> = {
  siblings: Rule.SIBLINGS,
  lww: Rule.LWW,
  counter: Rule.COUNTER,
  set: Rule.SET,
  map: Rule.MAP,
  flag: Rule.FLAG,
  register: Rule.REGISTER,
};

/** The fields of a PutRequest that depend on the call. */
export interface Put {
  readonly value: Uint8Array;
  readonly context?: Uint8Array;
  readonly ttlMs?: bigint;
  /** An absolute expiry, which overrides `ttlMs` and the bucket's TTL. */
  readonly expiresAtMs?: bigint;
  /** An absolute expiry that applies only if the bucket has no TTL. */
  readonly defaultExpiresAtMs?: bigint;
}

export function newOpId(): string {
  return randomUUID().replaceAll("-", "");
}

/** Returns the fields that all write requests have, with a new op_id unless the operation has a fixed one. */
export function writeFields(operation: Operation) {
  return {
    bucket: operation.settings.bucket,
    key: operation.key,
    opId: Buffer.from(operation.opId || newOpId(), "hex"),
    ...operation.settings.quorum.write,
  };
}

function writeResult(operation: Operation, value: Uint8Array, context: Uint8Array): Found {
  return new Found({ bucket: operation.settings.bucket, key: nameOut(operation.key), values: [value], context });
}

/** Replaces the versions that the context covers. */
export async function put(operation: Operation, fields: Put): Promise<Found> {
  const reply = await operation.write(KeyValue.method.put, { ...writeFields(operation), ...fields });
  return writeResult(operation, fields.value, reply.context);
}

/** Replaces all current versions. */
export async function overwrite(operation: Operation, fields: Put): Promise<Found> {
  for (;;) {
    const { context, leftOut } = await get(operation);
    const found = await put(operation, { ...fields, context });
    // The next round replaces the siblings that did not fit into the response.
    if (!leftOut) return found;
  }
}

export async function putIf(operation: Operation, fields: Put): Promise<Found> {
  const request = { put: { ...writeFields(operation), ...fields } };
  const { result } = await operation.write(KeyValue.method.putIf, request, (reply) => reply.result.case === "there");
  if (result.case === "written") return writeResult(operation, fields.value, result.value.context);
  if (!result.case) throw new Invalid("the node's response is empty", operation.details());
  throw new Conflict(foundOut(operation.settings.bucket, operation.key, result.value), operation.details());
}

/** Deletes the versions that the context covers, or all current versions if there is no context. */
export async function remove(operation: Operation, context: Uint8Array | undefined): Promise<void> {
  // An empty context covers no version.
  if (context?.length === 0) return;
  try {
    await operation.write(KeyValue.method.delete, {
      ...writeFields(operation),
      ...(context ? { context } : { force: true }),
    });
  } catch (error) {
    if (!(error instanceof DynamoError && error.reason === "KEY_NOT_FOUND")) throw error;
  }
}

export async function ensureBucket(operation: Operation, policy: Policy, ttlMs: bigint): Promise<void> {
  if (!Object.hasOwn(POLICIES, policy)) {
    throw new Invalid(`unknown policy ${policy}; use one of ${Object.keys(POLICIES).join(", ")}`, operation.details());
  }
  const { bucket } = operation.settings;
  const reply = await operation.write(KeyValue.method.ensureBucket, { bucket, conflict: POLICIES[policy], ttlMs });
  if (reply.ttlMs === undefined || reply.ttlMs === ttlMs) return;
  const format = (ms: bigint) => (ms ? `${ms}ms` : "never");
  const name = bucket || "default";
  process.emitWarning(
    `bucket ${name} keeps its TTL (${format(reply.ttlMs)}), which differs from the requested TTL (${format(ttlMs)}); ` +
      `to change it, run \`dynamoctl bucket set ${name} --ttl ${format(ttlMs)}\``,
    "DynamoWarning",
  );
}
