// The test program for the conformance vectors (clients/conformance/README.md).

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import {
  type Change,
  Client,
  Conflict,
  DynamoError,
  Found,
  type Lock,
  type MapChange,
  type MapValue,
  type Policy,
  type Quorum,
  type Watch,
} from "dynamo-kv";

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
  initial_ttl_ms?: number;
  items: Record<string, string>;
  changes: MapChange[];
  seen?: boolean;
  item: string;
  by: number;
  members: string[];
  conflict: Policy;
  take: number;
  pause_ms?: number;
  quorum?: Quorum;
  routing?: boolean;
  hedging?: boolean;
  background?: boolean;
  zone?: string;
  tolerance?: number;
  wait_ms: number;
  hold_ms?: number;
  cancel_ms?: number;
  window_ms: number;
}

let client: Client;
const last = new Map<string, Found>();
const text = (bytes: Uint8Array) => Buffer.from(bytes).toString();

function formatMap({ counters, sets, flags, registers }: MapValue): object {
  return {
    counters: Object.fromEntries(counters),
    sets: Object.fromEntries(Array.from(sets, ([name, members]) => [name, [...members].sort()])),
    flags: Object.fromEntries(flags),
    registers: Object.fromEntries(Array.from(registers, ([name, value]) => [name, text(value)])),
  };
}

function formatFound(found: Found): object {
  const { key, values, context, deleted, expiresAt, counter, set, flag, register, map } = found;
  const data = {
    counter,
    set: set && [...set].sort(),
    flag,
    register: register && text(register),
    map: map && formatMap(map),
  };
  return {
    key,
    values: values.map(text),
    context: text(context),
    deleted,
    expires_at_ms: expiresAt?.getTime() ?? 0,
    fencing_token: found.fencingToken,
    fallbacks_counted: found.fallbacksCounted,
    data: found.data === undefined ? undefined : data,
  };
}

function formatError(error: unknown): object {
  if (!(error instanceof DynamoError)) throw error;
  const there = error instanceof Conflict ? formatFound(error.current) : undefined;
  return { error: { ...error, kind: error.name.toLowerCase(), message: error.message, there } };
}

async function follow(watch: Watch<Found | Change>, line: Line): Promise<object> {
  const events: object[] = [];
  try {
    for await (const one of watch) {
      events.push(
        one instanceof Found ? formatFound(one) : one.type === "ready" ? { ready: true } : formatFound(one.found),
      );
      if (events.length === line.take) return { told: events, ...watch.alive };
      await sleep(line.pause_ms ?? 0);
    }
    return { told: events };
  } catch (error) {
    return { told: events, ...formatError(error) };
  }
}

async function lock(kv: Client, line: Line): Promise<object> {
  const signal = line.cancel_ms ? AbortSignal.timeout(line.cancel_ms) : undefined;
  const answer = { token: 0, signalled: false, lost: false };
  const hold = async (held: Lock) => {
    answer.token = held.token;
    answer.signalled = await sleep(line.hold_ms ?? 0, false, { signal: held.signal }).catch(() => true);
  };
  try {
    await kv.lock(line.key, hold, { ttlMs: line.ttl_ms, timeoutMs: line.wait_ms, signal });
  } catch (error) {
    if (signal?.aborted && error === signal.reason) return { cancelled: true };
    if (!(error instanceof DynamoError && error.reason === "LOCK_LOST")) throw error;
    answer.lost = true;
  }
  return answer;
}

async function execute(line: Line): Promise<unknown> {
  const { key, value } = line;
  const options = { ttlMs: line.ttl_ms };
  const expiry = { ...options, initialTtlMs: line.initial_ttl_ms };
  const found = last.get(key) ?? new Found({ key });
  const kv = client?.withOptions({ quorum: line.quorum });
  const merge = (all: readonly Uint8Array[]) =>
    [...new Set([line.item, ...all.flatMap((one) => text(one).split(","))])].sort().join();
  switch (line.call) {
    case "open": {
      await client?.close();
      last.clear();
      const times = { timeoutMs: line.operation_ms, attemptTimeoutMs: line.attempt_ms, silenceMs: line.silence_ms };
      const { endpoint, bucket, quorum, routing, hedging, zone, background } = line;
      client = new Client({ endpoint, bucket, quorum, routing, hedging, zone, background, ...times });
      return undefined;
    }
    case "get":
      return kv.get(key);
    case "get_many":
      return {
        many: Object.fromEntries([...(await kv.getMany(line.keys))].map(([key, one]) => [key, formatFound(one)])),
      };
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
      return kv.update(key, merge, expiry);
    case "update_atomic":
      return kv.updateAtomic(key, (current) => merge(current.values), expiry);
    case "get_linearizable":
      return kv.getLinearizable(key);
    case "delete_if":
      return kv.deleteIf(found).then(() => undefined);
    case "create":
      return kv.create(key, value, options);
    case "replace":
      return kv.replace(found, value, options);
    case "touch":
      return kv.touch(found, options);
    case "get_and_touch":
      return kv.getAndTouch(key, { ttlMs: line.ttl_ms ?? 0, tolerance: line.tolerance });
    case "counter_add":
      return { number: await kv.counter(key).add(line.by, expiry) };
    case "counter_add_in_window": {
      const { count, remainingMs } = await kv.counter(key).addInWindow(line.by, { windowMs: line.window_ms });
      return { number: count, remaining_ms: remainingMs };
    }
    case "put_if_present":
      return { written: await kv.putIfPresent(key, value, options) };
    case "lock":
      return lock(kv, line);
    case "counter_get":
      return { number: await kv.counter(key).get() };
    case "set_add":
      return kv.set(key).add(line.members, expiry);
    case "set_remove":
      return kv.set(key).remove(line.members);
    case "set_members":
      return { members: [...(await kv.set(key).members())] };
    case "flag_enable":
      return kv.flag(key).enable(expiry);
    case "flag_disable":
      return kv.flag(key).disable();
    case "flag_get":
      return { flag: await kv.flag(key).get() };
    case "register_set":
      return kv.register(key).set(value, expiry);
    case "register_get": {
      const register = await kv.register(key).get();
      return { register: register && text(register) };
    }
    case "map_update":
      return kv.map(key).update(line.changes, expiry);
    case "map_get":
      return { map: formatMap(await kv.map(key).get()) };
    case "put_many":
      return kv.putMany(line.items, options);
    case "delete_many":
      return kv.deleteMany(line.keys);
    case "status":
      return kv.status();
    case "ping":
      return kv.ping();
    case "ensure_bucket":
      return kv.ensureBucket(line.conflict, options);
    case "watch":
      return follow(kv.watch(key), line);
    case "watch_prefix":
      return follow(kv.watchPrefix(line.prefix), line);
    default:
      throw new Error(`unknown call ${line.call}`);
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const result = await execute(JSON.parse(line)).catch(formatError);
  if (result instanceof Found) last.set(result.key, result);
  console.log(JSON.stringify(result instanceof Found ? { found: formatFound(result) } : (result ?? { done: true })));
}
