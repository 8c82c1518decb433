// Read-modify-write operations: `update`, `updateAtomic`, `touch` and `getAndTouch`.

import { wait } from "./abort.js";
import { ConflictBackoff } from "./conflict-backoff.js";
import { type Expiry, foundOut, latestExpiry, readExpiries, valueIn } from "./convert.js";
import { Conflict, DynamoError, Invalid } from "./errors.js";
import { Found } from "./found.js";
import { type GetResponse, KeyValue, Replicas_Level } from "./kv_pb.js";
import { type Operation, PAUSE_MAX_MS } from "./operation.js";
import { get, getLinearizable, getRequest, PROBE_KEY } from "./reads.js";
import type { Value } from "./types.js";
import { conflict, type Put, put, putIf, tryPutIf } from "./writes.js";

/** Rounds of merging siblings. The next update merges any that remain. */
const MERGE_ROUNDS_MAX = 8;
/** The longest pause before the second round of merging. It doubles, so that concurrent writers spread out. */
const ROUND_PAUSE_MS = 10;
/** The `expires_at_ms` of a value that never expires, even in a bucket with a TTL. */
const NO_EXPIRY_MS = 2n ** 64n - 1n;
const CRDT_NOT_TOUCHABLE = "the key holds a CRDT, which cannot be touched";

/** Computes the write of one round from its read. */
type Plan = (current: GetResponse) => Promise<Put>;

/** Loses no concurrent update, and keeps the expiry unless a TTL applies. */
export async function update(
  operation: Operation,
  merge: (values: Uint8Array[]) => Value | Promise<Value>,
  expiry: Expiry,
): Promise<Found> {
  const first = await get(operation);
  // A bucket without a policy keeps siblings.
  const policyVersion = first.info?.bucketVersion ?? 0n;
  const lww = policyVersion > 0n && (await isLww(operation, policyVersion));
  let expiresAtMs = 0n;
  const plan: Plan = async (current) => {
    rejectCrdt(operation, current);
    // A concurrent sibling without an expiry must not remove the expiry that an earlier round saw.
    expiresAtMs = latestExpiry(current) || (lww ? 0n : expiresAtMs);
    const value = valueIn(await merge(current.versions.map((version) => version.value)));
    operation.restartTimeout();
    return { value, ...expiryFields(current, expiry, expiresAtMs) };
  };
  return await (lww ? compareAndSwap : mergeSiblings)(operation, first, plan);
}

/** Runs a compare-and-swap loop that starts with a linearizable read, and continues from each conflict. */
export async function updateAtomic(
  operation: Operation,
  change: (current: Found) => Value | Promise<Value>,
  expiry: Expiry,
): Promise<Found> {
  const backoff = new ConflictBackoff(operation.settings.timeoutMs);
  for (let current = await getLinearizable(operation); ;) {
    rejectCrdt(operation, current);
    const value = valueIn(await change(foundOut(operation.settings.bucket, operation.key, current)));
    operation.restartTimeout();
    const fields = { value, ...expiryFields(current, expiry, latestExpiry(current)) };
    const result = await tryPutIf(operation, ifUnchanged(current, fields));
    if (result instanceof Found) return result;
    if (!(await backoff.waitForRetry(operation.signal))) throw conflict(operation, result);
    operation.restartTimeout();
    // A read has a higher size limit than a conflict.
    current = result.leftOut ? await getLinearizable(operation) : result;
  }
}

/** Replaces a value unless it is absent, or was deleted concurrently with its last write. */
export async function putIfPresent(operation: Operation, value: Value, ttlMs: bigint): Promise<boolean> {
  const absent = new Error("the key has no value");
  const change = (current: Found) => (current.exists && !current.deleted ? value : Promise.reject(absent));
  try {
    await updateAtomic(operation, change, { ttlMs, initialTtlMs: 0n });
    return true;
  } catch (error) {
    if (error !== absent) throw error;
    return false;
  }
}

/** Rewrites a value with a new TTL. Keeps the expiry if neither the call nor the bucket has a TTL. */
export async function touch(operation: Operation, found: Found, ttlMs: bigint): Promise<Found> {
  const { value, context } = found;
  if (!found.exists) throw new Conflict(found, operation.details());
  if (!value) throw new Invalid(CRDT_NOT_TOUCHABLE, operation.details());
  if (ttlMs) return await putIf(operation, { value, context, ttlMs });
  // The result of a write does not include the expiry, and a stale replica may have an older one.
  const pr = { amount: { case: "level", value: Replicas_Level.QUORUM } } as const;
  const read = () => operation.read(KeyValue.method.get, { ...getRequest(operation), pr });
  const defaultExpiresAtMs = readExpiries.get(found) ?? latestExpiry(await read());
  return await putIf(operation, { value, context, defaultExpiresAtMs });
}

/** Reads and renews a value. A concurrent write counts as the renewal; a concurrent delete wins. */
export async function getAndTouch(operation: Operation, ttlMs: bigint, toleranceMs: bigint): Promise<Found> {
  const { bucket, quorum } = operation.settings;
  const request = { get: getRequest(operation), ttlMs, toleranceMs, ...quorum.write };
  // Without a tolerance every call is a conditional write, which the first primary coordinates.
  const rules = { isRejection: (reply: GetResponse) => !isRenewable(reply), prefersZone: toleranceMs > 0n };
  const reply = await operation.write(KeyValue.method.getAndTouch, () => request, rules);
  const found = foundOut(bucket, operation.key, reply);
  const { key, context, deleted, fallbacksCounted } = found;
  if (deleted) return new Found({ bucket, key, context, deleted, fallbacksCounted });
  if (found.exists && !isRenewable(reply)) {
    const problem = reply.typed
      ? CRDT_NOT_TOUCHABLE
      : `the key has ${found.values.length} values from concurrent writes; merge them with update()`;
    throw new Invalid(problem, operation.details());
  }
  return found;
}

/** Whether the key has one plain value. Identical siblings count as one. */
function isRenewable({ versions: [first, ...others], deletedConcurrently }: GetResponse): boolean {
  return !!first && !deletedConcurrently && others.every(({ value }) => Buffer.compare(value, first.value) === 0);
}

function rejectCrdt(operation: Operation, current: GetResponse): void {
  if (!current.typed) return;
  const problem = "the key holds a CRDT; change it with counter(), set(), flag(), register() or map()";
  throw new Invalid(problem, operation.details());
}

/** Returns the fields that make the write of a read-modify-write keep `expiresAtMs`, unless a TTL applies. */
function expiryFields(current: GetResponse, { ttlMs, initialTtlMs }: Expiry, expiresAtMs: bigint): Omit<Put, "value"> {
  if (ttlMs) return { ttlMs };
  if (!initialTtlMs) return { defaultExpiresAtMs: expiresAtMs };
  return current.versions.length > 0 ? { expiresAtMs: expiresAtMs || NO_EXPIRY_MS } : { ttlMs: initialTtlMs };
}

/** Adds the condition that the key is unchanged. Without a context, the key must have no value. */
function ifUnchanged(current: GetResponse, fields: Put): Put {
  return current.versions.length > 0 ? { ...fields, context: current.context } : fields;
}

async function isLww(operation: Operation, bucketVersion: bigint): Promise<boolean> {
  // Any key returns the bucket's rules.
  const request = { bucket: operation.settings.bucket, key: PROBE_KEY, bucketVersion };
  return (await operation.read(KeyValue.method.replicaGet, request)).rules?.lastWriteWins ?? false;
}

/** Writes the merged value and reads again, until one value is left. */
async function mergeSiblings(operation: Operation, first: GetResponse, plan: Plan): Promise<Found> {
  for (let current = first, round = 1; ; round++) {
    const fields = await plan(current);
    const isLast = round === MERGE_ROUNDS_MAX;
    let result: Found | undefined;
    try {
      result = await put(operation, { ...fields, context: current.context });
    } catch (error) {
      // Concurrent writers have reached the sibling limit. The next round replaces their values.
      if (!(error instanceof DynamoError && error.reason === "TOO_MANY_SIBLINGS") || isLast) throw error;
    }
    operation.restartTimeout();
    try {
      current = await get(operation);
    } catch (error) {
      if (result) return result;
      throw error;
    }
    if (result && (isLast || current.versions.length + current.leftOut <= 1)) {
      return foundOut(operation.settings.bucket, operation.key, current);
    }
    await pauseAfter(operation, round);
  }
}

async function compareAndSwap(operation: Operation, first: GetResponse, plan: Plan): Promise<Found> {
  const backoff = new ConflictBackoff(operation.settings.timeoutMs);
  for (let current = first; ;) {
    const fields = await plan(current);
    try {
      return await putIf(operation, ifUnchanged(current, fields));
    } catch (error) {
      if (!(error instanceof Conflict) || !(await backoff.waitForRetry(operation.signal))) throw error;
    }
    operation.restartTimeout();
    current = await get(operation);
  }
}

function pauseAfter(operation: Operation, round: number): Promise<void> {
  return wait(Math.random() * Math.min(ROUND_PAUSE_MS * 2 ** (round - 1), PAUSE_MAX_MS), operation.signal);
}
