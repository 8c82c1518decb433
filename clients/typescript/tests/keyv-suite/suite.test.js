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
  client = ring.client({ timeoutMs: 30_000, attemptTimeoutMs: 10_000 });
  await client.ensureBucket("lww");
});

const store = () => new KeyvDynamo(client);
keyvTestSuite(vitest, Keyv, store);
keyvIteratorTests(vitest, Keyv, store);
