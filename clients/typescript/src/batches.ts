// Multi-key operations: `getMany`, `putMany` and `deleteMany`.

import { status as Code } from "@grpc/grpc-js";
import { foundOut } from "./convert.js";
import { Invalid } from "./errors.js";
import { Failure } from "./failure.js";
import type { Found } from "./found.js";
import { type GetResponse, KeyValue } from "./kv_pb.js";
import type { Operation } from "./operation.js";
import { find } from "./reads.js";
import { AttemptHistory } from "./retries.js";
import { overwrite, writeFields } from "./writes.js";

/** The maximum number of keys in one request. */
export const BATCH_KEYS_MAX = 100;
/** The maximum size of the keys, values and contexts in one BatchPut request, unless it has a single entry. */
const BATCH_BYTES_MAX = 1 << 20;
const KEY_BYTES_MAX = 4096;
const NO_KEY = new Uint8Array();

interface Entry {
  readonly key: Uint8Array;
}

interface WriteEntry extends Entry {
  readonly history: AttemptHistory;
}

export function* chunksOf<T>(items: readonly T[]): Generator<T[]> {
  for (let start = 0; start < items.length; start += BATCH_KEYS_MAX) yield items.slice(start, start + BATCH_KEYS_MAX);
}

/** Sets `found` in each entry of one chunk. */
export async function findChunk(operation: Operation, chunk: (Entry & { found: Found })[]): Promise<void> {
  const responses = await batchGet(operation, chunk);
  for (const entry of chunk) {
    const response = responses.get(entry);
    if (response) entry.found = foundOut(operation.settings.bucket, entry.key, response);
    else {
      operation.key = entry.key;
      operation.restartTimeout();
      entry.found = await find(operation);
    }
  }
}

export async function putMany(
  operation: Operation,
  entries: (Entry & { value: Uint8Array })[],
  ttlMs: bigint,
): Promise<void> {
  for (const chunk of writeChunks(operation, entries)) {
    const responses = await batchGet(operation, chunk);
    const requests = chunk.flatMap((entry) => {
      const context = responses.get(entry)?.context;
      return context ? [{ ...writeFields(operation), ...entry, context, ttlMs, history: new AttemptHistory() }] : [];
    });
    for (let pending of splitBySize(requests)) {
      await operation.retry(async (channel, call) => {
        operation.key = NO_KEY;
        const reply = await channel.unary(KeyValue.method.batchPut, { requests: pending.map(startAttempt) }, call);
        if (reply instanceof Failure) {
          for (const { history } of pending) history.finish(reply.outcome);
          operation.recordOutcome(reply.outcome);
          return reply;
        }
        const failures = new Map<WriteEntry, Failure>();
        for (const [index, request] of pending.entries()) {
          const result = reply.results[index]?.result;
          if (result?.case === "response") operation.recordOutcome("unknown");
          else failures.set(request, result?.case ? Failure.fromEntry(result.value) : missingResponse());
        }
        operation.hasProgress = failures.size < pending.length;
        pending = pending.filter((request) => failures.has(request));
        return failAttempt(operation, failures);
      });
    }
    for (const { key, value } of chunk.filter((entry) => !responses.has(entry))) {
      operation.key = key;
      await overwrite(operation, { value, ttlMs });
    }
  }
}

export async function deleteMany(operation: Operation, entries: Entry[]): Promise<void> {
  for (const chunk of writeChunks(operation, entries)) {
    let pending = chunk.map(({ key }) => ({
      ...writeFields(operation),
      key,
      force: true,
      history: new AttemptHistory(),
    }));
    await operation.retry(async (channel, call) => {
      operation.key = NO_KEY;
      const requests = pending.map(startAttempt).map((value, index) => ({
        id: BigInt(index + 1),
        timeoutMs: Math.ceil(call.timeoutMs),
        traceparent: call.headers.traceparent ?? "",
        request: { case: "delete" as const, value },
      }));
      const results = new Map<number, Failure | "done">();
      let streamFailure: Failure | undefined;
      for await (const message of channel.stream(KeyValue.method.serve, { requests }, call)) {
        if (message instanceof Failure) streamFailure = message;
        else {
          for (const { id, response } of message.responses) {
            if (response.case === "delete") operation.recordOutcome("unknown");
            else if (response.case !== "error") continue;
            const isDone = response.case === "delete" || response.value.reason === "KEY_NOT_FOUND";
            results.set(Number(id) - 1, isDone ? "done" : Failure.fromEntry(response.value));
          }
        }
      }
      const failures = new Map<WriteEntry, Failure>();
      for (const [index, request] of pending.entries()) {
        const result = results.get(index) ?? streamFailure ?? missingResponse();
        if (result !== "done") failures.set(request, result);
      }
      operation.hasProgress = failures.size < pending.length;
      pending = pending.filter((request) => failures.has(request));
      return failAttempt(operation, failures);
    });
  }
}

/** Reads one chunk. Entries whose siblings do not fit into a batch response are missing from the result. */
async function batchGet(operation: Operation, chunk: Entry[]): Promise<Map<Entry, GetResponse>> {
  const { bucket, quorum } = operation.settings;
  const responses = new Map<Entry, GetResponse>();
  for (let pending = chunk; pending.length > 0;) {
    const countBefore = pending.length;
    await operation.retry(async (channel, call) => {
      // The default response size limit applies, so that each response arrives in time over a slow connection.
      const requests = pending.map(({ key }) => ({ bucket, key, absentOk: true, ...quorum.read }));
      const reply = await channel.unary(KeyValue.method.batchGet, { requests }, call);
      if (reply instanceof Failure) return reply;
      const failures = new Map<Entry, Failure>();
      pending = pending.filter((entry, index) => {
        const result = reply.results[index]?.result;
        if (!result?.case) throw new Invalid("the node's response has no result for a key", operation.details());
        if (result.case === "response") {
          if (!result.value.leftOut) responses.set(entry, result.value);
          return false;
        }
        const { code, message, reason } = result.value;
        if (reason === "VALUE_TOO_LARGE") return false;
        if (reason !== "REPLY_FULL") failures.set(entry, new Failure(code, message, reason));
        return true;
      });
      operation.hasProgress = pending.length < requests.length;
      return selectFailure(operation, failures);
    });
    if (pending.length > 0 && pending.length < countBefore) operation.restartTimeout();
  }
  return responses;
}

/** Validates all keys, then yields chunks of distinct keys, each with a new timeout. The last duplicate wins. */
function* writeChunks<T extends Entry>(operation: Operation, entries: T[]): Generator<T[]> {
  operation.isBatch = true;
  const distinct = new Map<string, T>();
  for (const entry of entries) {
    const { key } = entry;
    if (key.length === 0 || key.length > KEY_BYTES_MAX) {
      operation.key = key;
      throw new Invalid(`the key has ${key.length} bytes; it must have 1 to ${KEY_BYTES_MAX}`, operation.details());
    }
    distinct.set(Buffer.from(key).toString("latin1"), entry);
  }
  for (const chunk of chunksOf([...distinct.values()])) {
    operation.key = NO_KEY;
    operation.restartTimeout();
    yield chunk;
    operation.settings.shared.budget.deposit();
  }
}

function* splitBySize<T extends Entry & { value: Uint8Array; context: Uint8Array }>(requests: T[]): Generator<T[]> {
  let batch: T[] = [];
  let batchBytes = 0;
  for (const request of requests) {
    const bytes = request.key.length + request.value.length + request.context.length;
    if (batch.length > 0 && batchBytes + bytes > BATCH_BYTES_MAX) {
      yield batch;
      batch = [];
      batchBytes = 0;
    }
    batch.push(request);
    batchBytes += bytes;
  }
  if (batch.length > 0) yield batch;
}

/** Returns the request for the next attempt of an entry. */
function startAttempt<T extends WriteEntry>({ history, ...request }: T) {
  return { ...request, attempt: history.start() };
}

/** Records the outcomes of failed writes, and returns the failure of the attempt, if any. */
function failAttempt(operation: Operation, failures: Map<WriteEntry, Failure>): Failure | undefined {
  for (const [{ history }, { outcome }] of failures) {
    history.finish(outcome);
    operation.recordOutcome(outcome);
  }
  return selectFailure(operation, failures);
}

/**
 * Returns the failure that decides an attempt, and makes errors report its key: the first permanent failure, else the
 * first OVERLOADED rejection, which load control must see, else the first failure.
 */
function selectFailure(operation: Operation, failures: Map<Entry, Failure>): Failure | undefined {
  const all = [...failures];
  const [entry, failure] =
    all.find(([, { isRetryable }]) => !isRetryable) ??
    all.find(([, { reason }]) => reason === "OVERLOADED") ??
    all[0] ??
    [];
  if (entry) operation.key = entry.key;
  return failure;
}

function missingResponse(): Failure {
  return new Failure(Code.UNAVAILABLE, "the node sent no response for the key", "", "unknown");
}
