// Keyv's own test suite for storage adapters, which needs Vitest.

import keyvTestSuite, { keyvIteratorTests } from "@keyv/test-suite";
import Keyv from "keyv";
import * as vitest from "vitest";
import { KeyvDynamo } from "../../dist/keyv.js";
import { Ring } from "../../dist/testing.js";

const ring = await Ring.start({ partitions: 8 });
vitest.afterAll(() => ring.stop());

// Some tests do not await their writes, so each test gets a new bucket.
let client;
vitest.beforeEach(async () => {
  client = ring.client({ timeoutMs: 120_000, attemptTimeoutMs: 60_000 });
  await client.ensureBucket("lww");
});

// Some tests read a value before its TTL of a second ends. Keyv's clock stops for them, and the stored TTL is
// longer. The other tests with a TTL wait until it has ended, so a slow machine cannot fail them.
let ttlFactor;
vitest.beforeEach(({ task }) => {
  const waitsForExpiry = /when expires|expired values/.test(task.name);
  ttlFactor = waitsForExpiry ? 1 : 3600;
  if (!waitsForExpiry) vitest.vi.setSystemTime(Date.now());
  return () => vitest.vi.useRealTimers();
});

class Store extends KeyvDynamo {
  set(key, value, ttl) {
    return super.set(key, value, ttl && ttl * ttlFactor);
  }
}

const store = () => new Store(client);
keyvTestSuite(vitest, Keyv, store);
keyvIteratorTests(vitest, Keyv, store);
