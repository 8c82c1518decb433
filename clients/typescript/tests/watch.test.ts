// Watches at real nodes.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { after, test } from "node:test";
import { type Change, Client, type Watch } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { all, forward, PATIENT, until } from "./help.js";

const ring = await Ring.start();
after(() => ring.stop());

async function next(watch: Watch<Change>): Promise<string | undefined> {
  const { value } = await watch.next();
  return value?.type === "changed" ? `${value.key}=${value.found.text()}` : value?.type;
}

test("a watch tells a value, and then its end", async () => {
  const kv = ring.client(PATIENT);
  const told = [];
  for await (const found of kv.watch("a")) {
    // The new time to live is a change too, if the node tells it in time.
    if (found.expiresAt) continue;
    if (told.push(found.text()) === 3) break;
    if (told.length === 1) await kv.put("a", "x");
    else await kv.touch(found, { ttlMs: 200 });
  }
  assert.deepEqual(told, [undefined, "x", undefined]);
});

test("after a broken connection a watch tells only the difference", async (t) => {
  const way = await forward(t, ring.endpoint);
  const kv = ring.client({ ...PATIENT, bucket: "flags" });
  await using watcher = new Client({ bucket: "flags", endpoint: `127.0.0.1:${way.port}` });
  for (const name of ["f:stays", "f:goes", "other"]) await kv.put(name, "x");
  await using watch = watcher.watchPrefix("f:");
  assert.deepEqual([await next(watch), await next(watch)].sort(), ["f:goes=x", "f:stays=x"]);
  assert.equal(await next(watch), "ready");
  assert.equal(watch.alive.replicas, 1);
  for (const socket of way.open) socket.destroy();
  await kv.delete("f:goes");
  await kv.put("f:new", "y");
  assert.deepEqual([await next(watch), await next(watch)].sort(), ["f:goes=undefined", "f:new=y"]);
});

test("a watch that waits is ended by its signal, by close, and with its client", async () => {
  const kv = ring.client(PATIENT);
  const stop = new AbortController();
  const { signal } = new AbortController();
  const [aborted, closed, left] = [kv.watch("a", { signal: stop.signal }), kv.watch("a", { signal }), kv.watch("a")];
  for (const watch of [aborted, closed, left]) await watch.next();
  const rests = [all(aborted), all(closed), all(left)] as const;
  await until(() => left.alive.followed === 1);
  stop.abort(new Error("enough"));
  await assert.rejects(rests[0], /enough/);
  closed.close();
  assert.deepEqual([await rests[1], getEventListeners(signal, "abort")], [[], []]);
  await kv.close();
  assert.deepEqual([await rests[2], left.alive.followed], [[], 0]);
});
