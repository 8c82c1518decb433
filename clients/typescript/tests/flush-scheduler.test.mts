import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { clock } from "../dist/clock.js";
import { FlushScheduler } from "../dist/flush-scheduler.js";

// `requests` and `flushed` are the numbers of requests that each turn of the event loop adds and sends.
for (const { name, turnMs, requests, flushed } of [
  { name: "a single request is sent in its turn", turnMs: 0, requests: [1, 1], flushed: [1, 1] },
  { name: "requests are sent in the first turn that adds none", turnMs: 0, requests: [2, 1, 0], flushed: [0, 0, 3] },
  { name: "requests wait for at most four turns", turnMs: 0, requests: [2, 1, 1, 1, 1], flushed: [0, 0, 0, 5, 1] },
  { name: "requests do not wait for another turn after 10 ms", turnMs: 6, requests: [2, 1], flushed: [0, 3] },
]) {
  test(name, async (t) => {
    let now = 0;
    t.mock.method(clock, "now", () => now);
    const scheduler = new FlushScheduler();
    const actual: number[] = [];
    const flush = t.mock.fn();
    for (const count of requests) {
      flush.mock.resetCalls();
      for (let i = 0; i < count; i++) scheduler.onRequest({ flush });
      now += turnMs;
      await setImmediate();
      actual.push(flush.mock.callCount());
    }
    assert.deepEqual(actual, flushed);
  });
}

test("fake timers do not delay a flush", async (t) => {
  const flush = t.mock.fn();
  t.mock.timers.enable();
  new FlushScheduler().onRequest({ flush });
  t.mock.timers.reset();
  await setImmediate();
  assert.equal(flush.mock.callCount(), 1);
});
