// The express-session store over HTTP, and the Keyv cases that Keyv's own suite does not cover.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import type { AddressInfo } from "node:net";
import { after, type TestContext, test } from "node:test";
import { promisify } from "node:util";
import v8 from "node:v8";
import { DynamoStore } from "dynamo-kv/express-session";
import { KeyvDynamo } from "dynamo-kv/keyv";
import { Ring } from "dynamo-kv/testing";
import express from "express";
import session, { type SessionData, type SessionOptions } from "express-session";
import { Keyv as Keyv6 } from "keyv";
import { Keyv as Keyv5 } from "keyv5";
import { assertTtl, HOUR_MS, LONG_TIMEOUTS, numbers, until } from "./helpers.mjs";

declare module "express-session" {
  interface SessionData {
    user?: string;
    note?: string;
  }
}

const ring = await Ring.start({ nodes: 3, partitions: 8 });
after(() => ring.stop());

async function lwwClient() {
  const client = ring.client(LONG_TIMEOUTS);
  await client.ensureBucket("lww");
  return client;
}

/** Starts an application. A request with `hold` emits `held` after loading its session, and waits for `release`. */
async function serve(t: TestContext, options: Partial<SessionOptions> = {}) {
  const client = await lwwClient();
  const store = new DynamoStore({ client });
  const events = new EventEmitter();
  const errors: unknown[] = [];
  const defaults = { secret: "test", resave: false, saveUninitialized: false, cookie: { maxAge: HOUR_MS } };
  const app = express().use(session({ ...defaults, store, ...options }));
  app.get("/logout", (request, response, next) =>
    request.session.destroy((error) => (error ? next(error) : response.end())),
  );
  app.get("/", async (request, response) => {
    const { user, note, hold, save } = request.query;
    if (typeof user === "string") request.session.user = user;
    if (save) await promisify(request.session.save).call(request.session);
    if (hold) await new Promise((resolve) => events.once("release", resolve).emit("held"));
    if (typeof note === "string") request.session.note = note;
    response.send(request.session.user ?? "anonymous");
  });
  // A failed save is reported after the response has started.
  app.use((error: unknown, _request: unknown, response: express.Response, _next: unknown) => {
    errors.push(error);
    if (!response.headersSent) response.sendStatus(500);
  });
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => server.close().closeAllConnections());
  let cookie = "";
  const visit = async (path = "/") => {
    const response = await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}${path}`, {
      headers: { cookie },
    });
    cookie ||= response.headers.get("set-cookie")?.split(";")[0] ?? "";
    const body = await response.text();
    assert.deepEqual(errors, []);
    return body;
  };
  const stored = async () =>
    client.get((await Array.fromAsync(client.keys()))[0] ?? assert.fail("no session is stored"));
  return { client, store, events, visit, stored };
}

test("parallel requests all find the session, and touches do not discard a save", async (t) => {
  const { visit, stored } = await serve(t);
  await visit("/?user=alice");
  for (const note of numbers(3)) {
    const users = await Promise.all(numbers(12).map((n) => visit(n === "6" ? `/?note=${note}` : "/")));
    assert.deepEqual(users, Array(12).fill("alice"));
    assert.equal((await stored()).json<SessionData>()?.note, note);
  }
  assert.deepEqual(await Promise.all(numbers(40).map((n) => visit(`/?note=n${n}`))), Array(40).fill("alice"));
  assert.match((await stored()).json<SessionData>()?.note ?? "", /^n\d+$/);
});

for (const [action, query, options] of [
  ["touch", "", {}],
  ["save", "&note=x", {}],
  ["resave", "", { resave: true }],
] as const) {
  test(`the ${action} of a request that overlaps a logout does not revive the session`, async (t) => {
    const { client, events, visit, stored } = await serve(t, options);
    await visit("/?user=alice");
    // Makes a renewal due.
    await client.touch(await stored(), { ttlMs: HOUR_MS / 2 });
    const held = once(events, "held");
    const overlapping = visit(`/?hold=1${query}`);
    await held;
    await visit("/logout");
    events.emit("release");
    assert.equal(await overlapping, "alice");
    assert.deepEqual([await visit(), await Array.fromAsync(client.keys())], ["anonymous", []]);
  });
}

test("a session that has survived a concurrent logout stays ended", async (t) => {
  const { client, visit, stored } = await serve(t);
  await visit("/?user=alice");
  const before = await stored();
  await client.add(before.key, before.value ?? "", { ttlMs: HOUR_MS / 2 });
  // This logout's context covers only the first save.
  await client.delete(before);
  assert.equal(await visit(), "anonymous");
  const after = await client.get(before.key);
  assert.deepEqual([after.exists, after.deleted], [true, true]);
});

test("the second save of a new session does not revive it", async (t) => {
  const { client, store, events, visit } = await serve(t);
  const held = once(events, "held");
  const login = visit("/?user=alice&save=1&hold=1&note=x");
  await held;
  assert.equal(await promisify(store.length).call(store), 1);
  await promisify(store.clear).call(store);
  events.emit("release");
  await login;
  assert.deepEqual(await Array.fromAsync(client.keys()), []);
});

test("the TTL follows the cookie, and a request renews it", async (t) => {
  const { client, visit, stored } = await serve(t);
  await visit("/?user=alice");
  const found = await stored();
  assertTtl(found, HOUR_MS);
  await client.touch(found, { ttlMs: HOUR_MS / 2 });
  await visit();
  assertTtl(await stored(), HOUR_MS);
  const withoutExpiry = await serve(t, { cookie: {} });
  await withoutExpiry.visit("/?user=bob");
  assertTtl(await withoutExpiry.stored(), 24 * HOUR_MS);
});

test("a request makes one read while no renewal is due", async (t) => {
  const { client, visit, stored } = await serve(t, { cookie: { maxAge: 24 * HOUR_MS } });
  await visit("/?user=alice");
  const [gets, touches] = [t.mock.method(client, "get"), t.mock.method(client, "getAndTouch")];
  for (const _ of numbers(3)) assert.equal(await visit(), "alice");
  assert.deepEqual([gets.mock.callCount(), touches.mock.callCount()], [3, 0]);
  await client.touch(await stored(), { ttlMs: 23 * HOUR_MS });
  await visit();
  assert.equal(touches.mock.callCount(), 1);
});

test("an explicit save keeps a session that was renewed beyond the stored cookie's expiry", async (t) => {
  const { client, visit, stored } = await serve(t);
  await visit("/?user=alice");
  const cookie = { originalMaxAge: HOUR_MS, expires: new Date(Date.now() - HOUR_MS) };
  await client.put((await stored()).key, JSON.stringify({ cookie, user: "alice" }), { ttlMs: HOUR_MS });
  await visit("/?save=1");
  assert.equal(await visit(), "alice");
});

test("all, length and clear cover only live sessions with the store's prefix", async () => {
  const client = await lwwClient();
  const store = new DynamoStore({ client, prefix: "app:" });
  const set = promisify(store.set).bind(store);
  const data = (user: string, ttlMs = HOUR_MS) => ({
    user,
    cookie: { originalMaxAge: ttlMs, expires: new Date(Date.now() + ttlMs) },
  });
  await client.put("other", "not a session");
  await Promise.all([...numbers(120), "expired", "expiring"].map((id) => set(id, data(id))));
  await set("expired", data("expired", -1));
  await promisify(store.touch).call(store, "expiring", data("expiring", 100));
  await until(async () => (await promisify(store.get).call(store, "expiring")) === null);
  const sessions = (await promisify(store.all).call(store)) ?? [];
  assert.deepEqual(
    sessions.map(({ id, user }) => `${id}=${user}`).sort(),
    numbers(120)
      .map((n) => `${n}=${n}`)
      .sort(),
  );
  assert.equal(await promisify(store.length).call(store), 120);
  await promisify(store.clear).call(store);
  assert.deepEqual(await Array.fromAsync(client.keys()), ["other"]);
});

test("a malformed session id is no session, but an outage is an error", async () => {
  const client = await lwwClient();
  const store = new DynamoStore({ client });
  const data = { cookie: { originalMaxAge: null } };
  for (const id of ["", "x".repeat(5000), "\ud800", undefined, {}] as string[]) {
    assert.equal(await promisify(store.get).call(store, id), null);
    await promisify(store.touch).call(store, id, data);
    await promisify(store.destroy).call(store, id);
    await assert.rejects(promisify(store.set).call(store, id, data), /session id/);
  }
  await client.close();
  await assert.rejects(promisify(store.get).call(store, "a"), /closed/);
});

test("Keyv: setMany applies each entry's TTL on the server", async () => {
  const client = await lwwClient();
  const keyv = new Keyv5({ store: new KeyvDynamo(client), throwOnErrors: true });
  await keyv.set("expired", 0);
  const entries = [
    { key: "b", value: 0 },
    { key: "a", value: 1, ttl: HOUR_MS },
    { key: "b", value: 0, ttl: HOUR_MS },
    { key: "b", value: 2 },
    { key: "expired", value: 3, ttl: -1 },
  ];
  assert.deepEqual(await keyv.setMany(entries), Array(5).fill(true));
  assert.deepEqual((await Array.fromAsync(client.keys())).sort(), ["keyv/keyv:a", "keyv/keyv:b"]);
  assert.deepEqual(await keyv.get(["a", "b", "a", "expired"]), [1, 2, 1, undefined]);
  assertTtl(await client.get("keyv/keyv:a"), HOUR_MS);
  assert.equal((await client.get("keyv/keyv:b")).expiresAt, undefined);
});

test("Keyv: clear covers exactly one namespace, also without key prefixes", async () => {
  const client = await lwwClient();
  const open = (namespace: string, useKeyPrefix: boolean) =>
    new Keyv5({ store: new KeyvDynamo(client), namespace, useKeyPrefix, throwOnErrors: true });
  const caches = [open("a", true), open("b", false), open("a:b", true), open("b/c", false)];
  for (const cache of caches) await cache.set("key", 1);
  for (const cache of caches.slice(0, 2)) await cache.clear();
  assert.deepEqual(await Promise.all(caches.map((cache) => cache.get("key"))), [undefined, undefined, 1, 1]);
});

test("Keyv: clear rejects if two namespaces share an adapter", async () => {
  const store = new KeyvDynamo(await lwwClient());
  const a = new Keyv5({ store, namespace: "a", throwOnErrors: true });
  const b = new Keyv5({ store, namespace: "b", throwOnErrors: true });
  await b.set("key", 1);
  await assert.rejects(a.clear(), /different namespaces share this adapter/);
  assert.equal(await b.get("key"), 1);
});

test("Keyv: clear works after a rename, and if one namespace shares an adapter", async () => {
  const store = new KeyvDynamo(await lwwClient());
  const renamed = new Keyv5({ store, throwOnErrors: true });
  renamed.namespace = "a";
  const other = new Keyv5({ store, namespace: "a", throwOnErrors: true });
  await other.set("key", 1);
  await renamed.clear();
  assert.equal(await other.get("key"), undefined);
});

test("Keyv: binary values round-trip, and a binary serializer is rejected", async () => {
  const client = await lwwClient();
  const bytes = Buffer.from(numbers(256).map(Number));
  for (const keyv of [new Keyv5(new KeyvDynamo(client)), new Keyv6(new KeyvDynamo(client))]) {
    await keyv.set("bytes", bytes);
    assert.deepEqual(await (keyv as Keyv5).get("bytes"), bytes);
  }
  const serialize = (data: unknown) => v8.serialize(data) as unknown as string;
  const binary = new Keyv5({ store: new KeyvDynamo(client), serialize, throwOnErrors: true });
  await assert.rejects(binary.set("a", 1), /encode it as base64/);
  await assert.rejects(binary.setMany([{ key: "a", value: 1 }]), /encode it as base64/);
  await assert.rejects(new KeyvDynamo(client).set("a", "\ud800"), /encode it as base64/);
});

test("Keyv 5: a failed has is a miss without throwOnErrors", async () => {
  const client = await lwwClient();
  await client.close();
  assert.equal(await new Keyv5(new KeyvDynamo(client)).has("a"), false);
});

test("Keyv 6: iterator and clear cover exactly one namespace", async () => {
  const client = await lwwClient();
  const open = (options: { namespace?: string }) => new Keyv6({ store: new KeyvDynamo(client), ...options });
  const caches = [open({}), open({ namespace: "a" }), open({ namespace: "a::b" }), open({ namespace: "b" })];
  for (const [index, cache] of caches.entries()) await cache.set("key", index);
  for (const [index, cache] of caches.slice(0, 2).entries()) {
    assert.deepEqual(await Array.fromAsync(cache.iterator()), [["key", index]]);
    await cache.clear();
  }
  assert.deepEqual(await Promise.all(caches.map((cache) => cache.get("key"))), [undefined, undefined, 2, 3]);
});

test("Keyv 6: TTLs reach the server, and batches have a result per key", async () => {
  const client = await lwwClient();
  const keyv = new Keyv6({ store: new KeyvDynamo(client), checkExpired: false });
  await keyv.set("a", 1, HOUR_MS);
  assert.deepEqual(await keyv.setMany([{ key: "b", value: 2, ttl: HOUR_MS }]), [true]);
  for (const key of ["/a", "/b"]) assertTtl(await client.get(key), HOUR_MS);
  assert.deepEqual([await keyv.has("a"), await keyv.hasMany(["x", "b"])], [true, [false, true]]);
  assert.deepEqual(await keyv.deleteMany(["a", "x", "b"]), [true, false, true]);
});

test("Keyv 6: calls reject if two namespaces share an adapter", async () => {
  const client = await lwwClient();
  await client.put("a/key", "kept");
  for (const [first, second] of [
    [{}, { namespace: "a" }],
    [{ namespace: "a" }, {}],
    [{ namespace: "b" }, { namespace: "a" }],
  ]) {
    const store = new KeyvDynamo(client);
    for (const keyv of [new Keyv6({ store, ...first }), new Keyv6({ store, ...second })]) {
      await assert.rejects(keyv.set("key", 1), /different namespaces share this adapter/);
      await assert.rejects(keyv.clear(), /different namespaces share this adapter/);
    }
  }
  assert.equal((await client.get("a/key")).text(), "kept");
});
