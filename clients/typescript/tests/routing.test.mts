// Routing and hedging against four real nodes with TLS.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createInterface } from "node:readline";
import { after, type TestContext, test } from "node:test";
import { Client } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import type { GetResponse } from "../dist/kv_pb.js";
import { ServeStream, type StreamRequest } from "../dist/stream.js";
import { forward, HOUR_MS, LONG_TIMEOUTS, numbers, until, untilRouted } from "./helpers.mjs";

const ring = await Ring.start({ nodes: 4, tls: true });
after(() => ring.stop());
const { credentials } = ring;
const KEYS = numbers(32);
/** With these timeouts, only a hedge can complete a call whose node is frozen. */
const NO_TIMEOUTS = { timeoutMs: 2 * HOUR_MS, attemptTimeoutMs: HOUR_MS };

/** Returns a list that receives the requests on streams, and their results. */
function recordStreams(t: TestContext) {
  const records: { request: StreamRequest; result: Partial<GetResponse> }[] = [];
  const { send } = ServeStream.prototype;
  t.mock.method(ServeStream.prototype, "send", function (this: ServeStream, request: StreamRequest) {
    const onResult = (result: object) => {
      records.push({ request, result });
      request.onResult(result);
    };
    return send.call(this, { ...request, onResult });
  });
  return records;
}

test("routed calls complete under fake timers and a fake clock", async (t) => {
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint: ring.endpoint, credentials, bucket: "fake-timers" });
  await untilRouted(kv, ["door"]);
  t.mock.timers.enable();
  t.mock.method(performance, "now", () => 0);
  await kv.put("door", "open");
  assert.equal((await kv.get("door")).text(), "open");
  t.mock.timers.reset();
});

test("single-key calls go to a primary, and need no endpoint", async (t) => {
  const proxy = await forward(t, ring.endpoint.split(",")[0] ?? "");
  const endpoint = `127.0.0.1:${proxy.port}`;
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint, credentials, bucket: "routed", hedging: false });
  await untilRouted(kv, KEYS);
  proxy.close();
  const records = recordStreams(t);
  await Promise.all(
    KEYS.map(async (key) => {
      await kv.put(key, "first");
      await kv.put(key, key, { seen: await kv.get(key) });
      assert.equal((await kv.getAndTouch(key, { ttlMs: HOUR_MS })).text(), key);
      await kv.deleteIf(await kv.updateAtomic(key, () => "last"));
      await kv.delete(key);
    }),
  );
  const methods = [...new Set(records.map(({ request }) => request.method.name))].sort();
  const expected = ["Delete", "DeleteIf", "Get", "GetAndTouch", "GetLinearizable", "Overwrite", "Put", "PutIf"];
  assert.deepEqual(methods, expected);
  // A node that is not a primary would forward a write.
  const puts = records.filter(({ request, result }) => request.method.name === "Put" && result.info);
  assert.deepEqual(new Set(puts.map(({ result }) => result.info?.hops)), new Set([0]));

  const large = "x".repeat(1_000_000);
  await kv.put("large", large);
  assert((await kv.get("large")).text() === large);
  await assert.rejects(kv.put("large", large + large), { reason: "VALUE_TOO_LARGE", outcome: "not_applied" });
});

test("reads go to the client's zone", async (t) => {
  // Each key has a replica in each of the three zones, and node-2 is the only node of zone-b.
  const kv = ring.client({ ...LONG_TIMEOUTS, zone: "zone-b", hedging: false });
  await untilRouted(kv, KEYS);
  const records = recordStreams(t);
  // One at a time, so that the node is never overdue.
  for (const key of KEYS) await kv.get(key);
  assert.deepEqual(new Set(records.map(({ result }) => result.info?.coordinator)), new Set(["node-2"]));
});

test("a tolerance skips the renewal, and a delete still holds", async () => {
  const kv = ring.client({ ...LONG_TIMEOUTS, quorum: { w: "all" }, hedging: false });
  const expiry = async () => Number((await kv.get("a")).expiresAt);
  await kv.put("a", "alice", { ttlMs: HOUR_MS });
  const first = await expiry();
  assert.equal((await kv.getAndTouch("a", { ttlMs: HOUR_MS, tolerance: 0.5 })).text(), "alice");
  assert.equal(await expiry(), first);
  await kv.getAndTouch("a", { ttlMs: 3 * HOUR_MS, tolerance: 0.5 });
  assert((await expiry()) > first + HOUR_MS);
  await kv.delete("a");
  assert(!(await kv.getAndTouch("a", { ttlMs: HOUR_MS, tolerance: 0.5 })).exists);
  for (const tolerance of [-0.1, 1, NaN]) {
    await assert.rejects(kv.getAndTouch("a", { ttlMs: HOUR_MS, tolerance }), { name: "Invalid", attempts: 0 });
  }
});

test("calls succeed while a node is frozen or killed, and return to it after a restart", async (t) => {
  const kv = ring.client({ ...NO_TIMEOUTS, zone: "zone-b" });
  await untilRouted(kv, KEYS);
  const keys = KEYS.slice(0, 8);
  const writeAndRead = (value: string) =>
    Promise.all(
      keys.map(async (key) => {
        await kv.put(key, value);
        assert.equal((await kv.get(key)).text(), value);
      }),
    );
  await ring.pause("node-2");
  t.after(() => ring.resume());
  await writeAndRead("frozen");
  await ring.kill("node-2");
  await writeAndRead("killed");
  await ring.restart("node-2");
  const records = recordStreams(t);
  await until(async () => {
    await kv.get("a");
    return records.some(({ result }) => result.info?.coordinator === "node-2");
  });
});

/** Starts a program that opens its streams, and runs `code` once the given nodes are frozen. */
async function runWithFrozenNodes(t: TestContext, nodes: string, code: string) {
  const program = `
    import { once } from "node:events";
    import { Client } from "dynamo-kv";
    import { numbers, untilRouted } from "./build/helpers.mjs";
    const options = ${JSON.stringify({ ...NO_TIMEOUTS, endpoint: ring.endpoint, credentials, zone: "zone-b" })};
    const kv = new Client(options);
    const unrouted = new Client({ ...options, endpoint: options.endpoint.split(",")[0], routing: false });
    await Promise.all([untilRouted(kv, numbers(32)), unrouted.ping()]);
    console.log("routed");
    await once(process.stdin.resume(), "end");
    ${code}`;
  const child = spawn(process.execPath, ["--input-type=module", "--eval", program], {
    stdio: ["pipe", "pipe", "inherit"],
    timeout: 120_000,
  });
  const exit = once(child, "exit");
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  const nextLine = async () => (await lines.next()).value;
  assert.equal(await nextLine(), "routed");
  await ring.pause(nodes);
  t.after(() => ring.resume());
  child.stdin.end();
  return { exit, nextLine };
}

test("open streams, and requests that no call waits for, do not keep the process running", async (t) => {
  const code = `
    const stop = new AbortController();
    const cancelled = kv.delete("a", { signal: stop.signal }).catch((error) => error.name);
    await kv.get("a");
    stop.abort();
    console.log(await cancelled);`;
  const { exit, nextLine } = await runWithFrozenNodes(t, "node-2", code);
  assert.deepEqual([await nextLine(), await exit], ["AbortError", [0, null]]);
});

test("cancelled writes that fill the socket's buffer do not keep the process running", async (t) => {
  const code = `
    const stop = new AbortController();
    const write = (client) => client.put("a", new Uint8Array(1e6), { signal: stop.signal });
    const writes = numbers(64).flatMap(() => [write(kv), write(unrouted)]);
    // Each turn of the event loop passes more data to the sockets.
    for (let turn = 0; turn < 1000; turn++) await new Promise(setImmediate);
    stop.abort();
    await Promise.allSettled(writes);`;
  assert.deepEqual(await (await runWithFrozenNodes(t, "all", code)).exit, [0, null]);
});

test("a call in flight keeps the process running, also after close", async (t) => {
  // The unreferenced timer fires only if the call keeps the process running.
  const code = `
    setTimeout(() => kv.close().then(() => setTimeout(console.log, 200, "waiting").unref()), 300).unref();
    console.log((await kv.get("a")).key);`;
  const { exit, nextLine } = await runWithFrozenNodes(t, "all", code);
  assert.equal(await nextLine(), "waiting");
  await ring.resume();
  assert.deepEqual([await nextLine(), await exit], ["a", [0, null]]);
});
