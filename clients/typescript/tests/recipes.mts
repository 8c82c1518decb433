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

const ring = await Ring.start({ nodes: 3, partitions: 8 });
process.env.DYNAMO_ENDPOINT = ring.endpoint;
process.env.SESSION_SECRET = "test";

// The examples use the default timeouts, which a busy machine can exceed. They stay only on request.
const { DEFAULTS } = await import(new URL("client.js", import.meta.resolve("dynamo-kv")).href);
if (!process.env.KV_TEST_DEFAULT_TIMEOUTS) Object.assign(DEFAULTS, { timeoutMs: 60_000, attemptTimeoutMs: 1000 });

const example = (name: string) => import(`./${name}.js`);
const parallel = <T,>(count: number, run: (index: number) => Promise<T>) =>
  Promise.all(Array.from({ length: count }, (_, index) => run(index)));

await example("shop");
await example("cache");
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
const server: Server = (await example("app")).app.listen(0, "127.0.0.1");
await once(server, "listening");
assert.equal((await fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}/ready`)).status, 200);
server.close().closeAllConnections();

async function checkSessions(user: string): Promise<void> {
  const token = await login(user);
  assert.deepEqual(await parallel(2, () => save(token, "saved")), [true, true]);
  assert.deepEqual(await parallel(4, () => userOf(token)), Array(4).fill("saved"));
  await Promise.all([userOf(token), save(token, user), logout(token), save(token, user)]);
  assert.equal(await save(token, user), false);
  for (const ended of [token, "", "x".repeat(5000)]) assert.equal(await userOf(ended), undefined);
}

async function checkCart(user: string): Promise<void> {
  await parallel(4, (index) => addItem(user, index % 2 ? "eggs" : "tea", 2));
  await parallel(2, () => setQuantity(user, "eggs", 3));
  await addItem(user, "eggs", 2);
  assert.deepEqual(Object.fromEntries(await itemsOf(user)), { eggs: 5, tea: 4 });
}

async function checkLimiter(user: string): Promise<void> {
  const request = (): Promise<number> => retryAfterMs(user, 3, 3_600_000);
  assert.deepEqual(await parallel(3, request), [0, 0, 0]);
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
  const checks = [checkSessions, checkCart, checkLimiter, checkLock, checkInvoices, checkFlag];
  for (; !isDone; rounds++) await Promise.all(checks.map((check) => check(`round-${rounds}`)));
}

async function awaitFullRound(): Promise<void> {
  for (const target = rounds + 2; rounds < target; ) await sleep(10);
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
await ring.stop();
