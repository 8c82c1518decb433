// Conditional deletes, linearizable reads and atomic updates on a cluster of three nodes.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Conflict, type Found } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { LONG_TIMEOUTS, numbers } from "./helpers.mjs";

const ring = await Ring.start({ nodes: 3, partitions: 8 });
after(() => ring.stop());

const increment = (current: Found) => String((current.json<number>() ?? 0) + 1);

test("concurrent atomic updates count exactly and keep the expiry", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const results = [await kv.updateAtomic("hits", increment, { initialTtlMs: 600_000 })];
  const { expiresAt } = await kv.getLinearizable("hits");
  assert(expiresAt);
  await Promise.all(
    numbers(6).map(async () => {
      for (const _ of numbers(10)) results.push(await kv.updateAtomic("hits", async (current) => increment(current)));
    }),
  );
  results.sort((a, b) => a.fencingToken - b.fencingToken);
  assert.deepEqual(
    results.map((found) => found.text()),
    numbers(62).slice(1),
  );
  const last = await kv.getLinearizable("hits");
  assert.deepEqual([last.text(), last.fencingToken, last.expiresAt], ["61", results.at(-1)?.fencingToken, expiresAt]);
});

test("an exception in the function writes nothing", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const { fencingToken } = await kv.create("hits", "not a number");
  await assert.rejects(kv.updateAtomic("hits", increment), SyntaxError);
  assert.equal((await kv.getLinearizable("hits")).fencingToken, fencingToken);
});

test("an atomic update sees siblings that do not fit into a conflict", async (t) => {
  // On a busy machine, replicating 6 MB takes longer than the peer timeout.
  const single = await Ring.start({ nodes: 1, partitions: 8 });
  t.after(() => single.stop());
  const kv = single.client(LONG_TIMEOUTS);
  const written = await kv.updateAtomic("a", async (current) => {
    if (!current.exists) for (const digit of numbers(6)) await kv.add("a", digit.repeat(1_000_000));
    return String(current.values.length);
  });
  assert.equal(written.text(), "6");
});

test("one of many concurrent conditional deletes succeeds", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  for (const _ of numbers(10)) {
    const ticket = await kv.create("ticket", "x");
    const results = await Promise.allSettled(numbers(6).map(() => kv.deleteIf(ticket)));
    const errors = results.flatMap((result) => (result.status === "rejected" ? [result.reason.name] : []));
    assert.deepEqual(errors, Array(5).fill("Conflict"));
    assert(!(await kv.getLinearizable("ticket")).exists);
  }
});

test("a conditional delete returns its fencing token", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const created = await kv.create("a", "x");
  const deleted = await kv.deleteIf(created);
  assert(!deleted.exists);
  assert(created.fencingToken < deleted.fencingToken);
  assert(deleted.fencingToken < (await kv.replace(deleted, "y")).fencingToken);
});

test("a conditional delete keeps a newer value", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const old = await kv.create("a", "old");
  const { fencingToken } = await kv.replace(old, "new");
  const error = await kv.deleteIf(old).catch((error) => error);
  assert(error instanceof Conflict);
  assert.deepEqual([error.current.text(), error.current.fencingToken], ["new", fencingToken]);
  // @ts-expect-error
  await assert.rejects(kv.deleteIf("a"), TypeError);
  assert.equal((await kv.getLinearizable("a")).text(), "new");
});
