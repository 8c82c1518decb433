// Exercises the README's examples with parallel requests and during faults. package.test.mts runs this file next to
// the compiled examples, in a project that has installed the package.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import type { Server } from "node:http";
import type { AddressInfo } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { Client } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import type { Express } from "express";

const ring = await Ring.start({ nodes: 3, partitions: 8 });
process.env.DYNAMO_ENDPOINT = ring.endpoint;
process.env.SESSION_SECRET = "test";

const example = (name: string) => import(`./${name}.js`);
const parallel = <T,>(count: number, run: (index: number) => Promise<T>) =>
  Promise.all(Array.from({ length: count }, (_, index) => run(index)));

await example("shop");
const { cache } = await example("cache");
const { addItem, setQuantity, itemsOf } = await example("cart");
const { login, logout, save, userOf } = await example("sessions");
const { retryAfterMs } = await example("limiter");
const { exclusively } = await example("lock");
const { nextNumber } = await example("invoices");

const { sale, watchSale } = await example("flag");
const states: boolean[] = [];
const stop = new AbortController();
const watching = watchSale((isOn: boolean) => (states.push(isOn) === 1 ? sale.enable() : stop.abort()), stop.signal);
await assert.rejects(watching, { name: "AbortError" });
assert.deepEqual(states, [false, true]);

const locks = new Client({ bucket: "locks" });
const app: Express = (await example("app")).app;
app.get("/user", (request, response) => {
  const session = request.session as { user?: unknown };
  session.user = request.query.name ?? session.user;
  response.send(session.user ?? "");
});
app.get("/logout", (request, response, next) =>
  request.session.destroy((error) => (error ? next(error) : response.end())),
);
const server: Server = app.listen(0, "127.0.0.1");
await once(server, "listening");

async function checkExpress(user: string): Promise<void> {
  let cookie = "";
  const visit = async (path: string, signal: AbortSignal | null = null) => {
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}${path}`;
    const response = await fetch(url, { headers: { cookie }, signal });
    cookie ||= response.headers.get("set-cookie")?.split(";")[0] ?? "";
    const text = await response.text();
    assert.equal(response.status, 200, text);
    return text;
  };
  await visit("/ready");
  await visit("/user?name=anonymous");
  await visit(`/user?name=${user}`);
  assert.equal(await visit("/user"), user);
  await cancel((signal) => visit("/user?name=cancelled", signal));
  await visit("/logout");
  assert.equal(await visit("/user"), "");
}

/** Runs a call three times, and aborts it early. Calls that finish in time succeed. */
async function cancel(call: (signal: AbortSignal) => Promise<unknown>): Promise<void> {
  for (const ms of [0, 1, 5])
    await call(AbortSignal.timeout(ms)).catch((error) => assert.equal(error.name, "TimeoutError"));
}

async function checkCache(key: string): Promise<void> {
  assert.equal(await cache.set(key, { cents: 119 }, 600_000), true);
  assert.deepEqual(await cache.get(key), { cents: 119 });
  assert.equal(await cache.delete(key), true);
  assert.equal(await cache.get(key), undefined);
}

async function checkSessions(user: string): Promise<void> {
  const token = await login(user);
  assert.deepEqual(await parallel(2, () => save(token, "saved")), [true, true]);
  assert.deepEqual(await parallel(4, () => userOf(token)), Array(4).fill("saved"));
  await cancel((signal) => save(token, user, signal));
  await Promise.all([userOf(token), save(token, user), logout(token), save(token, user)]);
  assert.equal(await save(token, user), false);
  for (const ended of [token, "", "x".repeat(5000)]) assert.equal(await userOf(ended), undefined);
}

async function checkCart(user: string): Promise<void> {
  await parallel(4, (index) => addItem(user, index % 2 ? "eggs" : "tea", 2));
  await parallel(2, () => setQuantity(user, "eggs", 3));
  await addItem(user, "eggs", 2);
  assert.deepEqual(Object.fromEntries(await itemsOf(user)), { eggs: 5, tea: 4 });
  await cancel((signal) => addItem(user, "jam", 1, signal));
  await addItem(user, "jam", 10);
  assert([10, 11, 12, 13].includes((await itemsOf(user)).get("jam")));
}

async function checkLimiter(user: string): Promise<void> {
  const request = (): Promise<number> => retryAfterMs(user, 3, 3_600_000);
  assert.deepEqual(await parallel(3, request), [0, 0, 0]);
  await cancel((signal) => retryAfterMs(`${user}-cancelled`, 4, 60_000, signal));
  assert.equal(await retryAfterMs(`${user}-cancelled`, 4), 0);
  // The coordinator may lag behind the other replicas.
  for (let count = 0, ms = 0; !(ms > 3_000_000 && ms < 3_600_000); ms = await request()) assert(count++ < 1000);
}

async function checkLock(name: string): Promise<void> {
  const rival = ["lock", name, "--bucket", "locks", "--timeout", "1m", "--wait", "0s", "--", "true"];
  const journal: number[] = [];
  await parallel(3, (index) =>
    exclusively(name, async (token: number) => {
      journal.push(token);
      await (index ? sleep(10) : assert.rejects(promisify(execFile)("dynamoctl", rival), { code: 4 }));
      journal.push(token);
    }),
  );
  const tokens = [...new Set(journal)].sort((a, b) => a - b);
  assert.deepEqual([tokens.length, journal], [3, tokens.flatMap((token) => [token, token])]);
  for (const ms of [1, 5]) {
    const job = (_: number, signal: AbortSignal) => sleep(600_000, undefined, { signal });
    await assert.rejects(exclusively(name, job, AbortSignal.timeout(ms)), { name: /TimeoutError|AbortError/ });
    assert.equal((await locks.getLinearizable(name)).exists, false);
  }
}

async function checkInvoices(shop: string): Promise<void> {
  assert.deepEqual((await parallel(3, () => nextNumber(shop))).sort(), [1, 2, 3]);
  await cancel((signal) => nextNumber(shop, signal));
  assert([4, 5, 6, 7].includes(await nextNumber(shop)));
}

let isSaleOn: boolean | undefined;
const stopSale = new AbortController();
const following = watchSale((isOn: boolean) => {
  isSaleOn = isOn;
}, stopSale.signal);

async function checkFlag(): Promise<void> {
  const next = !(await sale.get());
  await (next ? sale.enable() : sale.disable());
  while (isSaleOn !== next) await sleep(10);
}

let rounds = 0;
let isDone = false;

async function repeatChecks(): Promise<void> {
  const checks = [
    checkSessions,
    checkCart,
    checkLimiter,
    checkLock,
    checkInvoices,
    checkFlag,
    checkExpress,
    checkCache,
  ];
  for (; !isDone; rounds++) await Promise.all(checks.map((check) => check(`round-${rounds}`)));
}

async function awaitFullRound(): Promise<void> {
  for (const target = rounds + 2; rounds < target;) await sleep(10);
}

const restart = (node: string) => ring.shutDown(node).then(() => ring.restart(node));
// An unhandled rejection ends the process.
const load = repeatChecks();
for (const inject of [
  async () => {},
  ...["node-1", "node-2", "node-3"].map((node) => () => restart(node)),
  () => ring.kill("node-1"),
  () => ring.restart("node-1"),
  () => ring.pause("node-2"),
  () => ring.resume("node-2"),
]) {
  await inject();
  await awaitFullRound();
}
isDone = true;
await load;
stopSale.abort();
await assert.rejects(following, { name: "AbortError" });
server.close().closeAllConnections();
await ring.stop();
