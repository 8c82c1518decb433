// What reads send, and what they make of the replies.

import { REPLY_BYTES_MAX } from "./channel.js";
import { foundOut } from "./convert.js";
import { Invalid } from "./errors.js";
import { Failure } from "./failure.js";
import type { Found } from "./found.js";
import { type GetResponse, KeyValue, type ListKeysResponse } from "./kv_pb.js";
import type { Operation } from "./operation.js";

/** Keys of one part of a listing. */
const LISTED = 10_000n;

export function get(operation: Operation): Promise<GetResponse> {
  const { key, settings } = operation;
  const request = {
    bucket: settings.bucket,
    key,
    absentOk: true,
    replyBytesMax: REPLY_BYTES_MAX,
    ...settings.quorum.read,
  };
  return operation.read(KeyValue.method.get, request);
}

export async function find(operation: Operation): Promise<Found> {
  return foundOut(operation.settings.bucket, operation.key, await get(operation));
}

export async function counter(operation: Operation): Promise<number> {
  const { data, exists } = await find(operation);
  if (exists && typeof data !== "bigint") throw wrongKind(operation, "counter");
  return Number(data ?? 0);
}

export async function members(operation: Operation): Promise<Set<string>> {
  const { data, exists } = await find(operation);
  if (data instanceof Set) return data;
  if (exists) throw wrongKind(operation, "set");
  return new Set();
}

export function wrongKind(operation: Operation, kind: string): Invalid {
  return new Invalid(`the key holds no ${kind}, but a value of another kind; check the bucket`, operation.details());
}

/** Fills in `found`, for as many keys as a node takes in one request. */
export async function findMany(operation: Operation, wanted: { key: Uint8Array; found: Found }[]): Promise<void> {
  const { bucket, quorum } = operation.settings;
  const alone: typeof wanted = [];
  for (let rest = wanted; rest.length > 0; ) {
    // Replies of the usual size, so that each comes in time over a slow connection.
    const requests = rest.map(({ key }) => ({ bucket, key, absentOk: true, ...quorum.read }));
    const { results } = await operation.read(KeyValue.method.batchGet, { requests });
    const again: typeof wanted = [];
    let failure: Failure | undefined;
    for (const [at, one] of rest.entries()) {
      const result = results[at]?.result;
      if (!result?.case) throw new Invalid("the node's reply lacks a key", operation.details());
      if (result.case === "response") {
        if (result.value.leftOut) alone.push(one);
        else one.found = foundOut(bucket, one.key, result.value);
      } else if (result.value.reason === "VALUE_TOO_LARGE") alone.push(one);
      else {
        again.push(one);
        if (result.value.reason === "REPLY_FULL") continue;
        operation.key = one.key;
        failure = new Failure(result.value.code, result.value.message, result.value.reason);
        if (!failure.momentary) break;
      }
    }
    if (failure) await operation.failed(failure);
    else if (again.length < rest.length) operation.renew();
    rest = again;
  }
  for (const one of alone) {
    operation.key = one.key;
    operation.renew();
    one.found = await find(operation);
  }
}

/** Some pages of a listing: those that arrived, if there are any. */
export function list(operation: Operation, pageToken: Uint8Array): Promise<ListKeysResponse[]> {
  const request = { bucket: operation.settings.bucket, prefix: operation.key, pageToken, limit: LISTED };
  return operation.repeat(async (channel, call) => {
    const pages: ListKeysResponse[] = [];
    for await (const page of channel.stream(KeyValue.method.listKeys, request, call)) {
      if (!(page instanceof Failure)) pages.push(page);
      else {
        // Only the last page has no token. Nodes of the first release also sent such a one before a failure.
        const arrived = pages.filter((one) => one.nextPageToken.length > 0);
        return arrived.length > 0 && page.momentary ? arrived : page;
      }
    }
    return pages;
  });
}
