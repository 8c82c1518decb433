// Single-key reads and key listings.

import { REPLY_BYTES_MAX } from "./channel.js";
import { foundOut } from "./convert.js";
import { Failure } from "./failure.js";
import type { Found } from "./found.js";
import { type GetResponse, KeyValue, type ListKeysResponse } from "./kv_pb.js";
import type { Operation } from "./operation.js";

/** A key that applications are unlikely to use, for requests that need no value. */
export const PROBE_KEY = Uint8Array.of(0);
/** The maximum number of keys in one ListKeys call. */
const LIST_LIMIT = 10_000n;

export function getRequest({ key, settings }: Operation) {
  return { bucket: settings.bucket, key, absentOk: true, replyBytesMax: REPLY_BYTES_MAX, ...settings.quorum.read };
}

export function get(operation: Operation): Promise<GetResponse> {
  return operation.read(KeyValue.method.get, getRequest(operation));
}

export function getLinearizable(operation: Operation): Promise<GetResponse> {
  return operation.read(KeyValue.method.getLinearizable, getRequest(operation));
}

export async function findLinearizable(operation: Operation): Promise<Found> {
  return foundOut(operation.settings.bucket, operation.key, await getLinearizable(operation));
}

export async function find(operation: Operation): Promise<Found> {
  return foundOut(operation.settings.bucket, operation.key, await get(operation));
}

/** Returns the next pages of a listing. After a retryable failure, returns the pages that arrived, if there are any. */
export function list(operation: Operation, pageToken: Uint8Array): Promise<ListKeysResponse[]> {
  const request = { bucket: operation.settings.bucket, prefix: operation.key, pageToken, limit: LIST_LIMIT };
  return operation.retry(async (channel, call) => {
    const pages: ListKeysResponse[] = [];
    for await (const page of channel.stream(KeyValue.method.listKeys, request, call)) {
      if (!(page instanceof Failure)) pages.push(page);
      else {
        // A page without a token completes the listing only if no error follows.
        const resumable = pages.filter(({ nextPageToken }) => nextPageToken.length > 0);
        return resumable.length > 0 && page.isRetryable ? resumable : page;
      }
    }
    return pages;
  });
}
