// The pure rules of routing and hedging.

import assert from "node:assert/strict";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";
import { clock } from "../dist/clock.js";
import { resolveRouting } from "../dist/config.js";
import { Deframer, frame } from "../dist/framing.js";
import { HedgeBudget, HedgeDelay } from "../dist/hedging.js";
import { GetRingResponseSchema } from "../dist/kv_pb.js";
import { AttemptHistory } from "../dist/retries.js";
import { partitionOf, ringOf, selectPrimary } from "../dist/ring.js";

test("a partition is the first bits of the key's hash", () => {
  // printf '\0\0\0\7default\0\0\0\5alice' | sha256sum
  const hash = 0xefdbeb0f;
  const key = Buffer.from("alice");
  for (const bucket of ["", "default"]) {
    const partitions = [1, 2, 256, 65536].map((count) => partitionOf(bucket, key, count));
    assert.deepEqual(partitions, [0, hash >>> 31, hash >>> 24, hash >>> 16]);
  }
});

test("only a consistent ring is used", () => {
  const clusterId = Buffer.from("00112233445566778899aabbccddeeff", "hex");
  const parse = (factor: number, owners: number[], primaries: number[]) =>
    ringOf(create(GetRingResponseSchema, { ring: { clusterId, factor, owners, members: [{}, {}] }, primaries }));
  const ring = parse(2, [0, 1], [0, 1, 1, 0]);
  assert.deepEqual([ring?.cluster, ring?.partitions.join(" ")], ["00112233-4455-6677-8899-aabbccddeeff", "0,1 1,0"]);
  assert.equal(ringOf(create(GetRingResponseSchema)), undefined);
  assert.equal(parse(2, [0, 1], []), undefined);
  assert.equal(parse(0, [0, 1], []), undefined);
  assert.equal(parse(1, [], []), undefined);
  assert.equal(parse(1, [0, 1, 0], [0, 1, 0]), undefined);
  assert.equal(parse(2, [0, 1], [0, 1, 1]), undefined);
  assert.equal(parse(2, [0, 1], [0, 1, 1, 2]), undefined);
  assert.equal(parse(1, [0, 2], [0, 1]), undefined);
});

test("ready primaries are ordered by responsiveness, zone and ring position", () => {
  const primaries = [
    { zone: "a", isReady: true, isOverdue: true },
    { zone: "b", isReady: true, isOverdue: true },
    { zone: "b", isReady: false, isOverdue: false },
    { zone: "a", isReady: true, isOverdue: false },
    { zone: "", isReady: true, isOverdue: false },
    { zone: "b", isReady: true, isOverdue: false },
  ];
  const order = (zone: string) => {
    const tried: typeof primaries = [];
    for (;;) {
      const next = selectPrimary(primaries, zone, tried);
      if (!next) return tried.map((primary) => primaries.indexOf(primary));
      tried.push(next);
    }
  };
  assert.deepEqual(order(""), [3, 4, 5, 0, 1]);
  assert.deepEqual(order("b"), [5, 3, 4, 1, 0]);
});

test("the hedge delay is twice the 95th percentile of the last 128 latencies", () => {
  const delay = new HedgeDelay();
  const record = (count: number, ms: number) => {
    for (let index = 0; index < count; index++) delay.record(ms);
    return delay.ms;
  };
  assert.deepEqual([record(15, 30), record(1, 30)], [100, 60]);
  record(6, 200);
  assert.equal(record(122, 9), 20);
  record(7, 200);
  assert.equal(record(121, 9), 400);
});

test("the hedge budget holds 100 hedges, and gains one per 20 requests", () => {
  const budget = new HedgeBudget();
  const hedgesAfter = (requests: number) => {
    for (let index = 0; index < requests; index++) budget.deposit();
    let hedges = 0;
    while (budget.withdraw()) hedges++;
    return hedges;
  };
  assert.deepEqual([0, 19, 1, 5000].map(hedgesAfter), [100, 0, 1, 100]);
});

test("a hedge's age counts from the unanswered attempt, unless that turns out to be unapplied", (t) => {
  let now = 0;
  t.mock.method(clock, "now", () => now);
  for (const [first, hedge, retryAgeMs] of [
    ["unknown", "unknown", 50],
    ["not_applied", "unknown", 20],
    ["not_applied", "not_applied", undefined],
  ] as const) {
    const history = new AttemptHistory();
    history.start();
    now += 30;
    assert.equal(history.start(true).retryAgeMs, 30);
    history.finish(hedge, true);
    history.finish(first);
    now += 20;
    assert.equal(history.start().retryAgeMs, retryAgeMs);
  }
});

test("options override the environment variables", (t) => {
  const before = process.env;
  t.after(() => {
    process.env = before;
  });
  process.env = { DYNAMO_ROUTING: " OFF ", DYNAMO_HEDGING: "", DYNAMO_ZONE: "a" };
  assert.deepEqual(resolveRouting({}), { routing: false, hedging: true, zone: "a" });
  const options = { routing: true, hedging: false, zone: "" };
  assert.deepEqual(resolveRouting(options), options);
  process.env.DYNAMO_HEDGING = "no";
  assert.throws(() => resolveRouting({}), { name: "Invalid", message: /DYNAMO_HEDGING/ });
  // @ts-expect-error
  assert.throws(() => resolveRouting({ routing: "off" }), /routing must be a boolean/);
});

test("messages are reassembled from chunks of any size", () => {
  const texts = ["first", "", "x".repeat(20)];
  const bytes = Buffer.concat(texts.map((text) => frame([Buffer.from(text)])));
  for (let size = 1; size <= bytes.length; size++) {
    const deframer = new Deframer(20);
    const messages = [];
    for (let at = 0; at < bytes.length; at += size) messages.push(...deframer.push(bytes.subarray(at, at + size)));
    assert.deepEqual(messages.map(String), texts);
  }
  assert.throws(() => new Deframer(19).push(bytes), /too large/);
  assert.throws(() => new Deframer(20).push(Buffer.of(1, 0, 0, 0, 0)), /compressed/);
});
