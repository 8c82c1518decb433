// Read-modify-write operations: `update`, `touch` and `getAndTouch`.

import { wait } from "./abort.js";
import { foundOut, valueIn } from "./convert.js";
import { Conflict, DynamoError, Invalid } from "./errors.js";
import { Found } from "./found.js";
import { type GetResponse, KeyValue } from "./kv_pb.js";
import { type Operation, PAUSE_MAX_MS } from "./operation.js";
import { find, get } from "./reads.js";
import type { Value } from "./types.js";
import { type Put, put, putIf } from "./writes.js";

/** Rounds of merging siblings. The next update merges any that remain. */
const MERGE_ROUNDS_MAX = 8;
/** Rounds of a compare-and-swap loop. A round is lost only if another writer succeeds. */
const SWAP_ROUNDS_MAX = 32;
/** The longest pause before the second round. It doubles, so that concurrent writers spread out. */
const ROUND_PAUSE_MS = 10;
/** Any key returns the bucket's rules. An unused key avoids transferring a value. */
const RULES_KEY = Uint8Array.of(0);

/** Loses no concurrent update, and keeps the expiry unless a TTL applies. */
export async function update(
  operation: Operation,
  merge: (values: Uint8Array[]) => Value | Promise<Value>,
  ttlMs: bigint,
): Promise<Found> {
  const first = await get(operation);
  // A bucket without a policy keeps siblings and has no default TTL.
  const policyVersion = first.info?.bucketVersion ?? 0n;
  const lww = policyVersion > 0n && (await isLww(operation, policyVersion));
  let expiry = 0n;
  const merged = async (there: GetResponse): Promise<Put> => {
    if (there.typed) {
      throw new Invalid("the key holds a value of a data type, which needs no merging", operation.details());
    }
    if (!ttlMs) expiry = latestExpiry(lww ? there : first);
    const value = valueIn(await merge(there.versions.map((version) => version.value)));
    operation.renew();
    return { value, ttlMs, expiresAtMs: !policyVersion && there.versions.length > 0 ? expiry : 0n };
  };
  const written = await (lww ? swap(operation, first, merged) : mergeSiblings(operation, first, merged));
  return expiry && policyVersion && !written.expiresAt ? await restoreExpiry(operation, written, expiry) : written;
}

/** Rewrites a value with a new TTL. Keeps the expiry if neither the call nor the bucket has a TTL. */
export async function touch(operation: Operation, found: Found, ttlMs: bigint): Promise<Found> {
  const { value, context, expiresAt } = found;
  if (!value) throw new Invalid("it holds no value", operation.details());
  if (ttlMs) return await putIf(operation, { value, context, ttlMs });
  // The result of a write does not include the expiry.
  const expiry = expiresAt ? BigInt(expiresAt.getTime()) : latestExpiry(await get(operation));
  const written = await putIf(operation, { value, context, ttlMs });
  return expiry ? await restoreExpiry(operation, written, expiry) : written;
}

/** A concurrent write counts as the renewal; a concurrent delete wins. */
export async function getAndTouch(operation: Operation, ttlMs: bigint): Promise<Found> {
  let found = await find(operation);
  if (found.exists && !found.deleted) {
    try {
      return await touch(operation, found, ttlMs);
    } catch (error) {
      if (!(error instanceof Conflict)) throw error;
      found = error.there;
    }
  }
  const { bucket, key, context, deleted } = found;
  return deleted ? new Found({ bucket, key, context, deleted }) : found;
}

async function isLww(operation: Operation, bucketVersion: bigint): Promise<boolean> {
  const request = { bucket: operation.settings.bucket, key: RULES_KEY, bucketVersion };
  return (await operation.read(KeyValue.method.replicaGet, request)).rules?.lastWriteWins ?? false;
}

/** Writes the merged value and reads again, until one value is left. */
async function mergeSiblings(
  operation: Operation,
  first: GetResponse,
  merged: (there: GetResponse) => Promise<Put>,
): Promise<Found> {
  for (let there = first, round = 1; ; round++) {
    const what = await merged(there);
    const last = round === MERGE_ROUNDS_MAX;
    let written: Found | undefined;
    try {
      written = await put(operation, { ...what, context: there.context });
    } catch (error) {
      // Concurrent writers have reached the sibling limit. The next round replaces their values.
      if (!(error instanceof DynamoError && error.reason === "TOO_MANY_SIBLINGS") || last) throw error;
    }
    operation.renew();
    try {
      there = await get(operation);
    } catch (error) {
      if (written) return written;
      throw error;
    }
    if (written && (last || there.versions.length + there.leftOut <= 1)) {
      return foundOut(operation.settings.bucket, operation.key, there);
    }
    await pauseAfter(operation, round);
  }
}

/** Runs a compare-and-swap loop. If `plan` returns a `Found` instead of a write, that is the result. */
async function swap(
  operation: Operation,
  first: GetResponse,
  plan: (there: GetResponse) => Promise<Put> | Put | Found,
): Promise<Found> {
  for (let there = first, round = 1; ; round++) {
    const what = await plan(there);
    if (what instanceof Found) return what;
    try {
      // A conditional write with the context of a deleted or expired value would be rejected.
      return await putIf(operation, there.versions.length > 0 ? { ...what, context: there.context } : what);
    } catch (error) {
      if (!(error instanceof Conflict) || round === SWAP_ROUNDS_MAX) throw error;
    }
    await pauseAfter(operation, round);
    operation.renew();
    there = await get(operation);
  }
}

/**
 * Writes the expiry back if a write without a TTL has removed it, and returns the last write. The protocol does not
 * report a bucket's default TTL, so only a read shows whether one was applied.
 */
async function restoreExpiry(operation: Operation, written: Found, expiresAtMs: bigint): Promise<Found> {
  operation.renew();
  return await swap(operation, await get(operation), ({ versions: [only, other] }) =>
    only && !other && !only.expiresAtMs ? { value: only.value, ttlMs: 0n, expiresAtMs } : written,
  );
}

function pauseAfter(operation: Operation, round: number): Promise<void> {
  return wait(Math.random() * Math.min(ROUND_PAUSE_MS * 2 ** (round - 1), PAUSE_MAX_MS), operation.signal);
}

/** Returns when the last sibling expires, in Unix milliseconds; 0 if there is none or one never expires. */
function latestExpiry(there: GetResponse): bigint {
  let latest = 0n;
  for (const { expiresAtMs } of there.versions) {
    if (!expiresAtMs) return 0n;
    if (expiresAtMs > latest) latest = expiresAtMs;
  }
  return latest;
}
