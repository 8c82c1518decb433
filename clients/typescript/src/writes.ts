// Single-key writes of plain values, and bucket creation.

import { randomUUID } from "node:crypto";
import { foundOut, nameOut } from "./convert.js";
import { Conflict, DynamoError, Invalid } from "./errors.js";
import { NODE_TOO_OLD, OLDER_RELEASE } from "./failure.js";
import { Found } from "./found.js";
import {
  type DeleteResponse,
  type GetResponse,
  KeyValue,
  type PutResponse,
  EnsureBucketRequest_Conflict as Rule,
} from "./kv_pb.js";
import type { Operation } from "./operation.js";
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

function writeResult(
  { settings, key }: Operation,
  values: Uint8Array[],
  { context, info }: PutResponse | DeleteResponse,
): Found {
  const fencingToken = Number(info?.fencingToken ?? 0n);
  const fallbacksCounted = info?.fallbacksCounted ?? 0;
  return new Found({ bucket: settings.bucket, key: nameOut(key), values, context, fencingToken, fallbacksCounted });
}

/** Replaces the versions that the context covers. */
export async function put(operation: Operation, fields: Put): Promise<Found> {
  const request = { ...writeFields(operation), ...fields };
  const reply = await operation.write(KeyValue.method.put, (attempt) => ({ ...request, attempt }));
  return writeResult(operation, [fields.value], reply);
}

/** Replaces all current versions. */
export async function overwrite(operation: Operation, fields: Put): Promise<Found> {
  const request = { ...writeFields(operation), ...fields };
  const reply = await operation.write(KeyValue.method.overwrite, (attempt) => ({
    put: { ...request, attempt },
    ...operation.settings.quorum.read,
  }));
  return writeResult(operation, [fields.value], reply);
}

/** Writes conditionally. Throws `Conflict` if the condition fails. */
export async function putIf(operation: Operation, fields: Put): Promise<Found> {
  const result = await tryPutIf(operation, fields);
  if (result instanceof Found) return result;
  throw conflict(operation, result);
}

/** Writes conditionally. Returns the written value, or the node's current state if the condition fails. */
export async function tryPutIf(operation: Operation, fields: Put): Promise<Found | GetResponse> {
  const request = { ...writeFields(operation), ...fields };
  const { result } = await operation.write(KeyValue.method.putIf, (attempt) => ({ put: { ...request, attempt } }), {
    isRejection: (reply) => reply.result.case === "there",
  });
  if (!result.case) throw new Invalid("the node's response is empty", operation.details());
  return result.case === "written" ? writeResult(operation, [fields.value], result.value) : result.value;
}

/** Deletes the key if it is unchanged since `found`. Throws `Conflict` otherwise. */
export async function deleteIf(operation: Operation, found: Found): Promise<Found> {
  if (!found.exists) throw new Conflict(found, operation.details());
  const request = { ...writeFields(operation), context: found.context };
  const { result } = await operation.write(
    KeyValue.method.deleteIf,
    (attempt) => ({ delete: { ...request, attempt } }),
    { isRejection: (reply) => reply.result.case === "there" },
  );
  if (!result.case) throw new Invalid("the node's response is empty", operation.details());
  if (result.case === "there") throw conflict(operation, result.value);
  return writeResult(operation, [], result.value);
}

export function conflict(operation: Operation, current: GetResponse): Conflict {
  return new Conflict(foundOut(operation.settings.bucket, operation.key, current), operation.details());
}

/** Deletes the versions that the context covers, or all current versions if there is no context. */
export async function remove(operation: Operation, context: Uint8Array | undefined): Promise<void> {
  // An empty context covers no version.
  if (context?.length === 0) return;
  const request = { ...writeFields(operation), ...(context ? { context } : { force: true }) };
  try {
    await operation.write(KeyValue.method.delete, (attempt) => ({ ...request, attempt }));
  } catch (error) {
    if (!(error instanceof DynamoError && error.reason === "KEY_NOT_FOUND")) throw error;
  }
}

export async function ensureBucket(operation: Operation, policy: Policy, ttlMs: bigint): Promise<void> {
  if (!Object.hasOwn(POLICIES, policy)) {
    throw new Invalid(`unknown policy ${policy}; use one of ${Object.keys(POLICIES).join(", ")}`, operation.details());
  }
  const { bucket } = operation.settings;
  const request = { bucket, conflict: POLICIES[policy], ttlMs };
  const reply = await operation.write(KeyValue.method.ensureBucket, () => request);
  if (reply.ttlMs === undefined) {
    const details = { ...operation.details(), reason: OLDER_RELEASE };
    throw new Invalid(`${NODE_TOO_OLD}: its response lacks the bucket's TTL`, details);
  }
  if (reply.ttlMs === ttlMs) return;
  const format = (ms: bigint) => (ms ? `${ms}ms` : "never");
  const name = bucket || "default";
  process.emitWarning(
    `bucket ${name} keeps its TTL (${format(reply.ttlMs)}), which differs from the requested TTL (${format(ttlMs)}); ` +
      `to change it, run \`dynamoctl bucket set ${name} --ttl ${format(ttlMs)}\``,
    "DynamoWarning",
  );
}
