// Batches, CRDTs and expiry, against a real node.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import type { Client, Policy } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { assertTtl, failureOf, HOUR_MS, LONG_TIMEOUTS, numbers } from "./helpers.mjs";

const ring = await Ring.start({ partitions: 8 });
after(() => ring.stop());
const text = (bytes: Uint8Array | null | undefined) => bytes && Buffer.from(bytes).toString();

async function bucket(policy: Policy): Promise<Client> {
  const kv = ring.client(LONG_TIMEOUTS);
  await kv.ensureBucket(policy);
  return kv;
}

test("putMany replaces values and deleteMany deletes them, across chunks", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  await kv.putMany({ 7: "old", kept: "x" });
  await kv.add("7", "sibling");
  const value = (key: string) => key.repeat(Number(key) < 6 ? 900_000 : 1);
  const items = numbers(250).map((key) => [key, value(key)] as const);
  await kv.putMany([[Buffer.from("249"), "duplicate"], ...items], { ttlMs: HOUR_MS });
  for (const [key, found] of await kv.getMany(numbers(250))) {
    assert(found.values.length === 1 && found.text() === value(key), key);
    assertTtl(found, HOUR_MS);
  }
  await kv.deleteMany([...numbers(250), "absent", "7"]);
  assert.deepEqual(await Array.fromAsync(kv.keys()), ["kept"]);
});

test("batch writes validate all arguments first, and report the key that failed", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const valid = numbers(150).map((key) => [key, key] as const);
  await assert.rejects(kv.putMany([...valid, ["", "x"]]), { name: "Invalid", outcome: "not_applied" });
  for (const items of ["ab", ["ab"], [...valid, ["a", 1]], Promise.resolve({}), null]) {
    await assert.rejects(kv.putMany(items as never), TypeError);
  }
  for (const keys of ["ab", 5, kv.keys()]) await assert.rejects(kv.deleteMany(keys as never), TypeError);
  assert.deepEqual(await Array.fromAsync(kv.keys()), []);
  const error = { name: "Invalid", operation: "put_many", key: "large", outcome: "unknown" };
  await assert.rejects(kv.putMany({ small: "x", large: new Uint8Array(1_100_000) }), error);
});

test("flags and registers", async () => {
  const flag = (await bucket("flag")).flag("a");
  await flag.disable();
  assert.equal(await flag.get(), false);
  await flag.enable();
  assert.equal(await flag.get(), true);
  await flag.disable();
  assert.equal(await flag.get(), false);
  const kv = await bucket("register");
  assert.equal(await kv.register("a").get(), null);
  for (const value of ["x", ""]) {
    await kv.register("a").set(value);
    assert.equal(text(await kv.register("a").get()), value);
  }
  await assert.rejects(kv.flag("a").get(), { name: "Invalid", operation: "flag_get" });
});

test("a map keeps one field of each type per name, and its watch delivers them", async () => {
  const kv = await bucket("map");
  const map = kv.map("a");
  await map.remove("f");
  assert.equal((await kv.get("a")).exists, false);
  await map.update([
    { field: "f", increment: 2 },
    { field: "f", add: ["x", "y"] },
    { field: "f", flag: true },
    { field: "g", remove: true },
  ]);
  await map.set("f", "text");
  await map.update([{ field: "f", discard: "x" }]);
  const value = await map.get();
  const { counters, sets, flags, registers } = value;
  assert.deepEqual(
    [counters.get("f"), sets.get("f"), flags.get("f"), text(registers.get("f"))],
    [2, new Set("y"), true, "text"],
  );
  await using watch = kv.watch("a");
  assert.deepEqual((await watch.next()).value?.map, value);
  await map.increment("g");
  await map.remove("f");
  assert.deepEqual(await map.get(), {
    counters: new Map([["g", 1]]),
    sets: new Map(),
    flags: new Map(),
    registers: new Map(),
  });
  const malformed = [
    { field: "f" },
    { field: "f", increment: 1, flag: true },
    { field: "f", remove: ["x"] },
    { field: "f", flag: "no" },
  ];
  for (const change of malformed) await assert.rejects(map.update([change] as never), TypeError);
  await assert.rejects(map.update({ field: "f", increment: 1 } as never), /list of changes/);
  // @ts-expect-error
  assert.throws(() => kv.register("a", "x"), /set\(value\)/);
});

test("a map update that is retried with its error counts once", async (t) => {
  const kv = await bucket("map");
  await ring.pause();
  t.after(() => ring.resume());
  const again = await failureOf(
    kv,
    (impatient) => impatient.map("a").increment("f"),
    (error) => error.outcome === "unknown",
  );
  await ring.resume();
  for (const _ of numbers(2)) await kv.map("a").increment("f", 1, { again });
  assert.equal((await kv.map("a").get()).counters.get("f"), 1);
});

const WRITES: Record<Policy, (kv: Client, options: { ttlMs?: number; initialTtlMs?: number }) => Promise<unknown>> = {
  siblings: (kv, options) => kv.update("a", () => "x", options),
  lww: (kv, options) => kv.update("a", () => "x", options),
  counter: (kv, options) => kv.counter("a").add(1, options),
  set: (kv, options) => kv.set("a").add("x", options),
  flag: (kv, options) => kv.flag("a").enable(options),
  register: (kv, options) => kv.register("a").set("x", options),
  map: (kv, options) => kv.map("a").increment("f", 1, options),
};

for (const [policy, write] of Object.entries(WRITES)) {
  test(`${policy}: initialTtlMs applies once, no TTL keeps the expiry, and ttlMs restarts it`, async () => {
    const kv = await bucket(policy as Policy);
    await write(kv, { initialTtlMs: HOUR_MS });
    const created = await kv.get("a");
    assertTtl(created, HOUR_MS);
    for (const options of [{ initialTtlMs: 2 * HOUR_MS }, {}]) {
      await write(kv, options);
      assert.deepEqual((await kv.get("a")).expiresAt, created.expiresAt);
    }
    await write(kv, { ttlMs: 3 * HOUR_MS });
    assertTtl(await kv.get("a"), 3 * HOUR_MS);
    for (const options of [{ ttlMs: 1, initialTtlMs: 1 }, { initialTtlMs: 0 }]) {
      await assert.rejects(write(kv, options), { name: "Invalid", outcome: "not_applied" });
    }
  });
}

test("ensureBucket with another TTL warns once and keeps the bucket's TTL", async (t) => {
  const kv = ring.client({ ...LONG_TIMEOUTS, bucket: "rollout" });
  const warn = t.mock.method(process, "emitWarning", () => {});
  for (const ttlMs of [HOUR_MS, HOUR_MS, 2 * HOUR_MS]) await kv.ensureBucket("lww", { ttlMs });
  assert.equal(warn.mock.callCount(), 1);
  assert.match(String(warn.mock.calls[0]?.arguments[0]), /3600000ms.*dynamoctl bucket set rollout --ttl 7200000ms/);
  await kv.put("a", "x");
  assertTtl(await kv.get("a"), HOUR_MS);
});
