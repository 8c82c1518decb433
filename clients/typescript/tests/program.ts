// Carries out the calls of the vectors (clients/vectors/README.md).

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { type Change, Client, Conflict, DynamoError, Found, type Policy, type Quorum, type Watch } from "dynamo-kv";

interface Line {
  call: string;
  endpoint: string;
  bucket: string;
  operation_ms: number;
  attempt_ms: number;
  silence_ms?: number;
  key: string;
  keys: string[];
  prefix: string;
  value: string;
  ttl_ms?: number;
  seen?: boolean;
  item: string;
  by: number;
  members: string[];
  conflict: Policy;
  take: number;
  pause_ms?: number;
  quorum?: Quorum;
}

let opened: Client;
const last = new Map<string, Found>();
const text = (bytes: Uint8Array) => Buffer.from(bytes).toString();

function show(found: Found): object {
  const { key, values, context, deleted, expiresAt } = found;
  return { key, values: values.map(text), context: text(context), deleted, expires_at_ms: expiresAt?.getTime() ?? 0 };
}

function failed(error: unknown): object {
  if (!(error instanceof DynamoError)) throw error;
  const there = error instanceof Conflict ? show(error.there) : undefined;
  return { error: { ...error, kind: error.name.toLowerCase(), there } };
}

async function follow(watch: Watch<Found | Change>, line: Line): Promise<object> {
  const told: object[] = [];
  try {
    for await (const one of watch) {
      told.push(one instanceof Found ? show(one) : one.type === "ready" ? { ready: true } : show(one.found));
      if (told.length === line.take) return { told, ...watch.alive };
      await sleep(line.pause_ms ?? 0);
    }
    return { told };
  } catch (error) {
    return { told, ...failed(error) };
  }
}

async function carryOut(line: Line): Promise<unknown> {
  const { key, value } = line;
  const options = { ttlMs: line.ttl_ms };
  const found = last.get(key) ?? new Found({ key });
  const kv = opened?.withOptions({ quorum: line.quorum });
  switch (line.call) {
    case "open": {
      await opened?.close();
      last.clear();
      const times = { timeoutMs: line.operation_ms, attemptTimeoutMs: line.attempt_ms, silenceMs: line.silence_ms };
      opened = new Client({ endpoint: line.endpoint, bucket: line.bucket, quorum: line.quorum, ...times });
      return undefined;
    }
    case "get":
      return kv.get(key);
    case "get_many":
      return { many: Object.fromEntries([...(await kv.getMany(line.keys))].map(([key, one]) => [key, show(one)])) };
    case "keys": {
      const keys = [];
      for await (const one of kv.keys(line.prefix)) keys.push(one);
      return { keys };
    }
    case "put":
      return kv.put(key, value, { ...options, seen: line.seen ? found : undefined });
    case "add":
      return kv.add(key, value, options);
    case "delete":
      return kv.delete(line.seen ? found : key);
    case "update":
      return kv.update(
        key,
        (all) => [...new Set([line.item, ...all.flatMap((one) => text(one).split(","))])].sort().join(),
        options,
      );
    case "create":
      return kv.create(key, value, options);
    case "replace":
      return kv.replace(found, value, options);
    case "touch":
      return kv.touch(found, options);
    case "get_and_touch":
      return kv.getAndTouch(key, { ttlMs: line.ttl_ms ?? 0 });
    case "counter_add":
      return { number: await kv.counter(key).add(line.by) };
    case "counter_get":
      return { number: await kv.counter(key).get() };
    case "set_add":
      return kv.set(key).add(line.members);
    case "set_remove":
      return kv.set(key).remove(line.members);
    case "set_members":
      return { members: [...(await kv.set(key).members())] };
    case "ensure_bucket":
      return kv.ensureBucket(line.conflict, options);
    case "watch":
      return follow(kv.watch(key), line);
    case "watch_prefix":
      return follow(kv.watchPrefix(line.prefix), line);
    default:
      throw new Error(`there is no call ${line.call}`);
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const result = await carryOut(JSON.parse(line)).catch(failed);
  if (result instanceof Found) last.set(result.key, result);
  console.log(JSON.stringify(result instanceof Found ? { found: show(result) } : (result ?? { done: true })));
}
