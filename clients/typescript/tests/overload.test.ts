// Retries after OVERLOADED, against a mock node.

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { fromBinary } from "@bufbuild/protobuf";
import * as grpc from "@grpc/grpc-js";
import { Client } from "dynamo-kv";
import { GetRequestSchema } from "../dist/kv_pb.js";
import { until } from "./help.js";

/** Starts a node that rejects the first `rejections` gets, and never responds to a get of the key `held`. */
async function overloadedNode(t: TestContext, rejections: number) {
  // Removes the backoff.
  t.mock.method(Math, "random", () => 0);
  const server = new grpc.Server();
  let isHolding = false;
  const get: grpc.handleUnaryCall<Buffer, Buffer> = ({ request }, respond) => {
    const metadata = new grpc.Metadata();
    metadata.set("dynamo-reason", "OVERLOADED");
    if (Buffer.from(fromBinary(GetRequestSchema, request).key).toString() === "held") isHolding = true;
    else if (rejections-- > 0) respond({ code: grpc.status.RESOURCE_EXHAUSTED, details: "overloaded", metadata });
    else respond(null, Buffer.alloc(0));
  };
  const identity = (bytes: Buffer) => bytes;
  server.register("/dynamo.v1.KeyValue/Get", get, identity, identity, "unary");
  const port = await promisify(server.bindAsync).call(server, "127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  const client = new Client({ endpoint: `http://127.0.0.1:${port}`, timeoutMs: 240_000, attemptTimeoutMs: 120_000 });
  t.after(async () => {
    await client.close();
    server.forceShutdown();
  });
  const holdRequest = () => {
    client.get("held").catch(() => {});
    return until(() => isHolding);
  };
  return { client, holdRequest };
}

test("rejections do not use the retry budget while other requests are in flight", async (t) => {
  const { client, holdRequest } = await overloadedNode(t, 40);
  await holdRequest();
  assert.equal((await client.get("a")).exists, false);
});

test("the retry budget applies once the concurrency limit is at its minimum", async (t) => {
  const { client, holdRequest } = await overloadedNode(t, Infinity);
  await holdRequest();
  // The first attempt, 56 retries that lower the limit from 64 to 8, and 10 retries from the budget.
  await assert.rejects(client.get("a"), { reason: "OVERLOADED", attempts: 67 });
});

test("the retry budget applies to the only request in flight", async (t) => {
  const { client } = await overloadedNode(t, Infinity);
  await assert.rejects(client.get("a"), { reason: "OVERLOADED", attempts: 11 });
});
