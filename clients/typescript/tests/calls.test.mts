// Basic calls against a real node.

import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { getEventListeners, once } from "node:events";
import { createServer, type ServerHttp2Stream } from "node:http2";
import type { AddressInfo } from "node:net";
import { after, test } from "node:test";
import { trace } from "@opentelemetry/api";
import { BasicTracerProvider, InMemorySpanExporter, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-base";
import { Client, Conflict, type DynamoError } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { clock } from "../dist/clock.js";
import { failureOf, forward, forwardThree, HOUR_MS, LONG_TIMEOUTS, numbers, until } from "./helpers.mjs";

const ring = await Ring.start();
after(() => ring.stop());

test("put, add, update, replace and delete of plain values", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const absent = await kv.get("a");
  assert.deepEqual(
    [absent.exists, absent.value, absent.text(), absent.json()],
    [false, undefined, undefined, undefined],
  );
  await kv.put("a", "");
  assert.equal((await kv.get("a")).text(), "");
  await kv.put("a", "[1]", { ttlMs: 60_000 });
  const found = await kv.get("a");
  assert.deepEqual(found.json(), [1]);
  assert(Math.abs(Number(found.expiresAt) - Date.now() - 45_000) <= 15_000);
  await kv.add("a", "[2]");
  const two = await kv.get("a");
  assert.throws(() => two.text(), /2 values/);
  assert.deepEqual((await kv.updateJson<number[]>("a", async (lists) => lists.flat().sort())).json(), [1, 2]);
  await kv.delete(found);
  await assert.rejects(kv.replace(found, "x"), (error) => error instanceof Conflict && error.there.text() === "[1,2]");
  await kv.delete("a");
  assert(!(await kv.get("a")).exists);
});

test("getMany and keys handle many keys, including binary ones", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const names = [...numbers(250).map((number) => `cart:${number}`), "ключ🔑", "\ufeffa", "__proto__"];
  await Promise.all(names.map((name) => kv.add(name, name)));
  const found = await kv.getMany([...names, "absent"]);
  assert.deepEqual(
    Array.from(found.values(), (one) => one.text()),
    [...names, undefined],
  );
  assert.deepEqual((await Array.fromAsync(kv.keys("cart:"))).sort(), names.slice(0, 250).sort());
  await kv.put(Uint8Array.of(0xff, 0x61, 0xc3, 0xa4), "odd");
  const [odd = "", ...others] = (await Array.fromAsync(kv.keys())).filter((name) => !names.includes(name));
  assert.deepEqual([(await kv.get(odd)).text(), others], ["odd", []]);
  await assert.rejects(kv.get("\ud800"), { name: "Invalid" });
});

test("concurrent updates in an lww bucket lose no item and keep the expiry", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  await kv.ensureBucket("lww");
  await kv.put("cart", "[]", { ttlMs: 600_000 });
  const { expiresAt } = await kv.get("cart");
  const add = (item: string) =>
    kv.updateJson<string[]>("cart", (carts) => [...new Set([item, ...carts.flat()])].sort());
  await Promise.all(numbers(8).map(add));
  const found = await kv.get("cart");
  assert.deepEqual([found.json(), found.expiresAt], [numbers(8), expiresAt]);
});

test("large values", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  for (const name of numbers(6)) await kv.put(name, name.repeat(1_000_000));
  for (const [name, found] of await kv.getMany(numbers(6))) assert(found.text() === name.repeat(1_000_000));
  const rejection = { name: "Invalid", reason: "VALUE_TOO_LARGE", outcome: "not_applied" };
  for (const size of [2e6, 2e7]) await assert.rejects(kv.add("a", new Uint8Array(size)), rejection);
});

test("a burst of increments that share a signal counts each once", async (t) => {
  const kv = ring.client(LONG_TIMEOUTS);
  const warn = t.mock.method(process, "emitWarning");
  const { signal } = new AbortController();
  await kv.ensureBucket("counter");
  await Promise.all(numbers(600).map(() => kv.counter("home").add(2, { signal })));
  assert.equal(await kv.counter("home").get(), 1200);
  assert.deepEqual([warn.mock.callCount(), getEventListeners(signal, "abort")], [0, []]);
  await kv.counter("home").add(2n ** 60n + 1n);
  assert.equal((await kv.get("home")).data, 2n ** 60n + 1201n);
  await assert.rejects(kv.counter("home").add(0.5), { name: "Invalid" });
  await assert.rejects(kv.set("home").members(), /holds no set/);
});

test("misuse from untyped JavaScript is rejected", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  // @ts-expect-error
  await assert.rejects(kv.put("a", { sale: true }), /JSON.stringify/);
  // @ts-expect-error
  await assert.rejects(kv.put("a", "x", { ttl: 30 }), /no option ttl;.*ttlMs/);
  // @ts-expect-error
  await assert.rejects(kv.set("a").add("milk", "eggs"), /options are an object/);
  // @ts-expect-error
  await assert.rejects(kv.set("a").remove("milk", { ttlMs: 30 }), /no option ttlMs/);
  // @ts-expect-error
  await assert.rejects(kv.get(5), TypeError);
  // @ts-expect-error
  assert.throws(() => new Client("flags"), /options are an object/);
  // @ts-expect-error
  assert.throws(() => kv.set("door", "open"), { name: "TypeError", message: /put\(key, value\)/ });
  // @ts-expect-error
  assert.throws(() => kv.counter("visits", 5), TypeError);
  assert.equal(["a", "b"].map(kv.set, kv).length, 2);
  // @ts-expect-error
  await assert.rejects(kv.put("a", "x", { ttlMs: new Date() }), /not a Date/);
  // @ts-expect-error
  await assert.rejects(kv.getAndTouch("a"), /needs the option ttlMs/);
  for (const w of [-1, 1.5, NaN]) assert.throws(() => kv.withOptions({ quorum: { w } }), /number of replicas/);
  // @ts-expect-error
  assert.throws(() => kv.withOptions({ quorum: { W: 1 } }), /no option W/);
  await assert.rejects(kv.withOptions({ quorum: { w: 100 } }).add("a", "x"), { name: "Invalid" });
  await assert.rejects(kv.getMany("abc"), TypeError);
  for (const ttlMs of [0, -1, NaN, Infinity]) await assert.rejects(kv.put("a", "x", { ttlMs }), { name: "Invalid" });
  for (const timeoutMs of [0, NaN, Infinity]) assert.throws(() => kv.withOptions({ timeoutMs }), { name: "Invalid" });
  for (const endpoint of [",", "a", "a:0", "a:65536", "::1:7700", "a:1/b", "ftp://a:1", "http://a:1,https://b:1"]) {
    assert.throws(() => new Client({ endpoint }), { name: "Invalid" }, endpoint);
  }
  assert.deepEqual(await Array.fromAsync(kv.keys()), []);
});

test("with a frozen node, a signal aborts the call, the client reconnects, and a retry counts once", async (t) => {
  const proxy = await forward(t, ring.endpoint);
  await using kv = new Client({
    ...LONG_TIMEOUTS,
    bucket: "frozen",
    endpoint: `127.0.0.1:${proxy.port}`,
    routing: false,
  });
  await kv.ensureBucket("counter");
  await ring.pause();
  t.after(() => ring.resume());
  // Only a signal can end this client's calls within the test's timeout.
  const patient = kv.withOptions({ timeoutMs: 2 * HOUR_MS, attemptTimeoutMs: HOUR_MS });
  await assert.rejects(patient.get("a", { signal: AbortSignal.timeout(50) }), { name: "TimeoutError" });
  // The long key distinguishes a request from other traffic.
  const [key, bytes, stop] = ["a".repeat(1000), proxy.bytes, new AbortController()];
  const inFlight = patient.get(key, { signal: stop.signal });
  await until(() => proxy.bytes > bytes + key.length);
  stop.abort();
  await assert.rejects(inFlight, { name: "AbortError" });

  let again: DynamoError | undefined;
  await failureOf(
    kv,
    (impatient) => impatient.counter("a").add(1, { again }),
    (error) => {
      again = error;
      return proxy.connections > 1;
    },
  );
  assert.equal(again?.outcome, "unknown");
  await ring.resume();
  assert.equal(await kv.counter("a").add(1, { again }), 1);
});

test("a retry after the window is rejected", async (t) => {
  const kv = ring.client(LONG_TIMEOUTS);
  await kv.ensureBucket("counter");
  // A server that fails each request with a permanent error whose outcome is unknown.
  const failure = { "content-type": "application/grpc", "grpc-status": 13, "dynamo-reason": "STORAGE" };
  const server = createServer().on("stream", (stream: ServerHttp2Stream) =>
    stream.respond(failure, { endStream: true }),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  await using failing = new Client({
    ...LONG_TIMEOUTS,
    endpoint: `127.0.0.1:${(server.address() as AddressInfo).port}`,
  });
  let again: DynamoError = await failing
    .counter("a")
    .add()
    .catch((error) => error);
  const now = performance.now.bind(performance);
  t.mock.method(clock, "now", () => now() + 120_000);
  const retry = (impatient: Client) => impatient.counter("a").add(1, { again });
  // The second round shows that the new error keeps the time of the first attempt.
  for (let round = 0; round < 2; round++) {
    again = await failureOf(kv, retry, (error) => error.reason !== "");
    assert.deepEqual([again.reason, again.outcome], ["OUTCOME_UNKNOWN", "unknown"]);
  }
  assert.equal(await kv.counter("a").get(), 0);
});

test("DNS names are resolved again, and each address has one connection", async (t) => {
  const [first, second, third] = await forwardThree(t, ring.endpoint);
  let addresses: string[] = [];
  t.mock.method(dns, "lookup", async () => {
    if (addresses.length === 0) throw new Error("no such name");
    return addresses.map((address) => ({ address }));
  });
  const now = performance.now.bind(performance);
  let later = 0;
  t.mock.method(clock, "now", () => now() + later);
  const kv = new Client({ ...LONG_TIMEOUTS, endpoint: `http://nodes.test:${first.port}/`, routing: false });
  await failureOf(
    kv,
    (impatient) => impatient.get("a"),
    (error) => error.message.includes("cannot resolve nodes.test: no such name"),
  );
  addresses = ["127.0.0.1", "127.0.0.2"];
  later += 1000;
  for (const name of numbers(6)) await kv.get(name);
  addresses = ["127.0.0.2", "::1"];
  later += 10_000;
  for (const name of numbers(6)) await kv.get(name);
  assert.deepEqual([first.connections, second.connections, third.connections], [1, 1, 1]);
  await until(() => first.open.size === 0);
  await kv.close();
  await until(() => second.open.size + third.open.size === 0);
  await assert.rejects(kv.get("a"), /the client is closed/);
});

test("calls create spans", async (t) => {
  const spans = new InMemorySpanExporter();
  trace.setGlobalTracerProvider(new BasicTracerProvider({ spanProcessors: [new SimpleSpanProcessor(spans)] }));
  t.after(() => trace.disable());
  const headers = t.mock.method((await import("@grpc/grpc-js")).Metadata.prototype, "set");
  const kv = ring.client({ ...LONG_TIMEOUTS, bucket: "carts", routing: false });
  await kv.get("alice");
  await assert.rejects(kv.put("x".repeat(5000), ""));
  const [got, failed] = spans.getFinishedSpans();
  assert.equal(got?.name, "get carts");
  assert.deepEqual(got.attributes, {
    "db.system.name": "dynamo-kubernetes",
    "db.operation.name": "get",
    "db.collection.name": "carts",
  });
  assert.equal(failed?.attributes["error.type"], "INVALID_ARGUMENT");
  const { traceId, spanId } = got.spanContext();
  assert.deepEqual(headers.mock.calls[0]?.arguments, ["traceparent", `00-${traceId}-${spanId}-01`]);

  spans.reset();
  const written = await kv.create("secret", "x");
  await assert.rejects(kv.create("secret", "y"), Conflict);
  await assert.rejects(
    kv.update("secret", () => Promise.reject(new RangeError("secret"))),
    RangeError,
  );
  await kv.deleteIf(written);
  await assert.rejects(kv.touch(written, { ttlMs: HOUR_MS }), Conflict);
  const finished = spans.getFinishedSpans();
  assert.doesNotMatch(JSON.stringify(finished.map((span) => [span.attributes, span.events])), /secret/);
  assert.deepEqual(
    finished.map((span) => span.status.message ?? span.status.code),
    [0, "CONFLICT", "RangeError", 0, 0],
  );
});
