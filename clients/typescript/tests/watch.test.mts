// Watches against a real node.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { after, test } from "node:test";
import { type Change, Client, type Watch } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { forward, LONG_TIMEOUTS, until } from "./helpers.mjs";

const ring = await Ring.start();
after(() => ring.stop());

async function next(watch: Watch<Change>): Promise<string | undefined> {
  const { value } = await watch.next();
  return value?.type === "changed" ? `${value.key}=${value.found.text()}` : value?.type;
}

test("a watch delivers a value and then its expiry", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const values = [];
  for await (const found of kv.watch("a")) {
    // The new TTL is a change too, which the watch may or may not deliver.
    if (found.expiresAt) continue;
    if (values.push(found.text()) === 3) break;
    if (values.length === 1) await kv.put("a", "x");
    else await kv.touch(found, { ttlMs: 200 });
  }
  assert.deepEqual(values, [undefined, "x", undefined]);
});

test("after a broken connection a watch delivers only the difference", async (t) => {
  const proxy = await forward(t, ring.endpoint);
  const kv = ring.client({ ...LONG_TIMEOUTS, bucket: "flags" });
  await using watcher = new Client({ bucket: "flags", endpoint: `127.0.0.1:${proxy.port}` });
  for (const name of ["f:stays", "f:goes", "other"]) await kv.put(name, "x");
  await using watch = watcher.watchPrefix("f:");
  assert.deepEqual([await next(watch), await next(watch)].sort(), ["f:goes=x", "f:stays=x"]);
  assert.equal(await next(watch), "ready");
  assert.equal(watch.alive.replicas, 1);
  for (const socket of proxy.open) socket.destroy();
  await kv.delete("f:goes");
  await kv.put("f:new", "y");
  assert.deepEqual([await next(watch), await next(watch)].sort(), ["f:goes=undefined", "f:new=y"]);
});

test("a waiting watch ends when its signal aborts, it is closed, or its client is closed", async () => {
  const kv = ring.client(LONG_TIMEOUTS);
  const stop = new AbortController();
  const { signal } = new AbortController();
  const [aborted, closed, left] = [kv.watch("a", { signal: stop.signal }), kv.watch("a", { signal }), kv.watch("a")];
  for (const watch of [aborted, closed, left]) await watch.next();
  const remaining = [Array.fromAsync(aborted), Array.fromAsync(closed), Array.fromAsync(left)] as const;
  await until(() => left.alive.followed === 1);
  stop.abort(new Error("enough"));
  await assert.rejects(remaining[0], /enough/);
  closed.close();
  assert.deepEqual([await remaining[1], getEventListeners(signal, "abort")], [[], []]);
  await kv.close();
  assert.deepEqual([await remaining[2], left.alive.followed], [[], 0]);
});
