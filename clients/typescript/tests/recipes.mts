// Exercises the README's examples with parallel requests. package.test.mts runs this file next to the compiled
// examples, in a project that has installed the package.

import assert from "node:assert/strict";
import { once } from "node:events";
import type { Server } from "node:http";
import type { AddressInfo } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import type { Found } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";

const ring = await Ring.start({ nodes: 3, partitions: 8 });
process.env.DYNAMO_ENDPOINT = ring.endpoint;
process.env.SESSION_SECRET = "test";

// The examples use the default timeouts, which a busy machine can exceed. This replaces the defaults.
const { DEFAULTS } = await import(new URL("client.js", import.meta.resolve("dynamo-kv")).href);
Object.assign(DEFAULTS, { timeoutMs: 60_000, attemptTimeoutMs: 1000 });

const example = (name: string) => import(`./${name}.js`);
const parallel = <T,>(count: number, run: (index: number) => Promise<T>) =>
  Promise.all(Array.from({ length: count }, (_, index) => run(index)));

await example("shop");
await example("cache");
const { addItem, removeItem, itemsOf } = await example("cart");
const { login, logout, userOf } = await example("sessions");
const { isAllowed } = await example("limiter");
const { acquire, renew, release, Report } = await example("lease");
const { nextNumber } = await example("invoices");

const { sale, watchSale } = await example("flag");
const states: boolean[] = [];
const stop = new AbortController();
const watching = watchSale((isOn: boolean) => (states.push(isOn) === 1 ? sale.enable() : stop.abort()), stop.signal);
await assert.rejects(watching, { name: "AbortError" });
assert.deepEqual(states, [false, true]);

const server: Server = (await example("app")).app.listen(0, "127.0.0.1");
await once(server, "listening");
assert.equal((await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}/ready`)).status, 200);
server.close().closeAllConnections();

async function checkSessions(user: string): Promise<void> {
  const token = await login(user);
  assert.deepEqual(await parallel(12, () => userOf(token)), Array(12).fill(user));
  await parallel(7, (index) => (index === 3 ? logout(token) : userOf(token)));
  for (const ended of [token, "", "x".repeat(5000)]) assert.equal(await userOf(ended), undefined);
}

async function checkCart(user: string): Promise<void> {
  await parallel(12, (index) => addItem(user, `item ${index}`, 2));
  await parallel(2, (index) => (index ? addItem(user, "item 1") : removeItem(user, "item 0")));
  const items = await itemsOf(user);
  assert.deepEqual([items.size, items.has("item 0"), items.get("item 1"), items.get("item 11")], [11, false, 3, 2]);
}

async function checkLimiter(user: string): Promise<void> {
  // A burst within the limit passes, and a burst after the limit is reached does not. The nodes can lag behind each
  // other by one burst, so both sides have a margin.
  const burst = () => parallel(5, () => isAllowed(user, 20, 3_600_000));
  assert.deepEqual(await burst(), Array(5).fill(true));
  for (let round = 0; round < 9; round++) await burst();
  assert.deepEqual(await burst(), Array(5).fill(false));
}

async function checkLease(name: string): Promise<void> {
  const report = new Report();
  const holders = await parallel<Found | undefined>(6, (index) => acquire(name, `worker ${index}`, 600_000));
  const [first, ...others] = holders.filter(Boolean);
  assert.deepEqual([first?.exists, others], [true, []]);
  const expiring: Found = await renew(first, 200);
  report.write("first", expiring.fencingToken);

  let second: Found | undefined;
  for (; !second; await sleep(20)) second = await acquire(name, "successor", 600_000);
  report.write("second", second.fencingToken);
  assert.throws(() => report.write("late", expiring.fencingToken), /stale/);
  await assert.rejects(renew(expiring), { name: "Conflict" });
  await release(expiring);
  assert.equal(await acquire(name, "third"), undefined);
  await release(second);
  assert((await acquire(name, "third")).fencingToken > second.fencingToken);
}

async function checkInvoices(shop: string): Promise<void> {
  assert.deepEqual((await parallel(6, () => nextNumber(shop))).sort(), [1, 2, 3, 4, 5, 6]);
}

const checkRecipes = (user: string) =>
  Promise.all([checkSessions, checkCart, checkLimiter, checkLease, checkInvoices].map((check) => check(user)));

await checkRecipes("alice");
await ring.pause("node-2");
await checkRecipes("bob");
await ring.resume();
await ring.stop();
