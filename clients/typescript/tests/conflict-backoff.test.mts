// The pauses and the deadline of compare-and-swap loops.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ConflictBackoff } from "../dist/conflict-backoff.js";

test("pauses shrink and follow only every second conflict", () => {
  const backoff = new ConflictBackoff();
  for (let conflicts = 2; conflicts <= 1000; conflicts += 2) {
    assert.equal(backoff.onConflict(0), 0);
    const pauseMs = backoff.onConflict(0);
    assert(pauseMs !== undefined && pauseMs <= Math.max(400 / conflicts, 10), `${conflicts}: ${pauseMs}`);
  }
});

test("the loop ends after 30 seconds or a longer timeout", () => {
  for (const [timeoutMs, limitMs] of [
    [2000, 30_000],
    [90_000, 90_000],
  ] as const) {
    const backoff = new ConflictBackoff(timeoutMs);
    const canRetry = [0, limitMs - 1, limitMs].map((elapsedMs) => backoff.onConflict(500 + elapsedMs) !== undefined);
    assert.deepEqual(canRetry, [true, true, false]);
  }
});
