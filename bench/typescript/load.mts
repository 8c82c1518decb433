// The benchmark's load program: runs one JSON job per line of standard input, and prints one JSON result per job.

import { randomBytes } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Conflict, type Found } from "dynamo-kv";

const SESSION_TTL_MS = 3_600_000;

interface Job {
  bucket: string;
  operations: string[];
  keys: number;
  value_bytes: number;
  concurrency: number;
  /** Operations per second, or 0 for a closed loop. */
  rate: number;
  count: number;
}

interface Bucket {
  readonly client: Client;
  /** The last result of `put_seen` or `cas` for each key. */
  readonly results: Map<string, Found>;
}

type Operation = (bucket: Bucket, key: string, value: Uint8Array) => Promise<unknown>;

function currentValue(error: unknown): Found {
  if (error instanceof Conflict) return error.current;
  throw error;
}

async function renew(client: Client, key: string, value: Uint8Array, tolerance: number): Promise<void> {
  const found = await client.getAndTouch(key, { ttlMs: SESSION_TTL_MS, tolerance });
  if (!found.exists) await client.create(key, value, { ttlMs: SESSION_TTL_MS }).catch(currentValue);
}

const OPERATIONS: Record<string, Operation> = {
  get: ({ client }, key) => client.get(key),
  put: ({ client }, key, value) => client.put(key, value),
  async put_seen({ client, results }, key, value) {
    results.set(key, await client.put(key, value, { seen: results.get(key) }));
  },
  async cas({ client, results }, name, value) {
    const key = `cas-${name}`;
    const last = results.get(key);
    const write = last?.exists ? client.replace(last, value) : client.create(key, value);
    results.set(key, await write.catch(currentValue));
  },
  atomic: ({ client }, key, value) => client.updateAtomic(`cas-${key}`, () => value),
  session: ({ client }, key, value) => renew(client, `session-${key}`, value, 0.01),
  touch: ({ client }, key, value) => renew(client, `touch-${key}`, value, 0),
};

async function run(bucket: Bucket, job: Job): Promise<object> {
  const value = randomBytes(job.value_bytes);
  const latencies: Record<string, number[]> = {};
  const steps = job.operations.map((name) => {
    const operation = OPERATIONS[name];
    if (!operation) throw new Error(`unknown operation ${name}`);
    latencies[name] ??= [];
    return { operation, samples: latencies[name] };
  });
  let next = 0;
  let failed = 0;
  let firstError = "";
  const startedAt = performance.now();

  async function work(): Promise<void> {
    while (next < job.count) {
      const index = next++;
      const step = steps[index % steps.length];
      if (!step) throw new Error("the job has no operations");
      const dueAt = job.rate ? startedAt + (index * 1000) / job.rate : performance.now();
      // A timer can fire up to a millisecond early.
      while (performance.now() < dueAt) await sleep(Math.ceil(dueAt - performance.now()));
      try {
        await step.operation(bucket, `key-${index % job.keys}`, value);
        step.samples.push(Math.round((performance.now() - dueAt) * 1000));
      } catch (error) {
        failed++;
        firstError ||= String(error);
      }
    }
  }

  await Promise.all(Array.from({ length: job.concurrency }, work));
  return { seconds: (performance.now() - startedAt) / 1000, failed, first_error: firstError, latencies_us: latencies };
}

const buckets = new Map<string, Bucket>();
for await (const line of createInterface({ input: process.stdin })) {
  const job: Job = JSON.parse(line);
  const bucket = buckets.get(job.bucket) ?? { client: new Client({ bucket: job.bucket }), results: new Map() };
  buckets.set(job.bucket, bucket);
  console.log(JSON.stringify(await run(bucket, job)));
}
