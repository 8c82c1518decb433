// Streams to members, against a mock node whose ring has one member.

import assert from "node:assert/strict";
import { once } from "node:events";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import * as grpc from "@grpc/grpc-js";
import { Client } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { GetRingResponseSchema, RequestsSchema, ResponseSchema, ResponsesSchema } from "../dist/kv_pb.js";
import { HOUR_MS, LONG_TIMEOUTS, numbers, run, tempDirectory, until, untilRouted } from "./helpers.mjs";

const clusterId = new Uint8Array(16);

/** Starts a node that reports every key as absent. The member's address is the node's own, unless one is given. */
async function mockNode(t: TestContext, memberAddress = "", credentials = grpc.ServerCredentials.createInsecure()) {
  const node = { endpoint: "", messages: [] as Buffer[], streams: [] as { token: unknown; isOpen: boolean }[] };
  const getRing: grpc.handleUnaryCall<Buffer, Uint8Array> = (_, respond) => {
    const members = [{ memberId: "a", clientAddress: memberAddress || node.endpoint }];
    const reply = { ring: { clusterId, factor: 1, owners: [0], members }, primaries: [0] };
    respond(null, toBinary(GetRingResponseSchema, create(GetRingResponseSchema, reply)));
  };
  const get: grpc.handleUnaryCall<Buffer, Uint8Array> = (_, respond) => respond(null, new Uint8Array());
  const serve: grpc.handleBidiStreamingCall<Buffer, Uint8Array> = (call) => {
    const stream = { token: call.metadata.get("authorization")[0], isOpen: true };
    node.streams.push(stream);
    call.on("end", () => {
      stream.isOpen = false;
      call.end();
    });
    call.on("data", (message: Buffer) => {
      node.messages.push(message);
      const responses = fromBinary(RequestsSchema, message).requests.map(({ id, request }) =>
        request.case === "getRing"
          ? create(ResponseSchema, { id, response: { case: "getRing", value: { memberId: "a", clusterId } } })
          : create(ResponseSchema, { id, response: { case: "get", value: {} } }),
      );
      call.write(toBinary(ResponsesSchema, create(ResponsesSchema, { responses })));
    });
  };
  const server = new grpc.Server();
  const codec = [(bytes: Uint8Array) => Buffer.from(bytes), (bytes: Buffer) => bytes] as const;
  server.register("/dynamo.v1.KeyValue/GetRing", getRing, ...codec, "unary");
  server.register("/dynamo.v1.KeyValue/Get", get, ...codec, "unary");
  server.register("/dynamo.v1.KeyValue/Serve", serve, ...codec, "bidi");
  node.endpoint = `127.0.0.1:${await promisify(server.bindAsync).call(server, "127.0.0.1:0", credentials)}`;
  t.after(() => server.forceShutdown());
  return node;
}

test("concurrent calls share messages of at most 64 KiB", async (t) => {
  const node = await mockNode(t);
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint: `http://${node.endpoint}` });
  await untilRouted(kv, ["a"]);
  node.messages.length = 0;
  await Promise.all(numbers(20).map((key) => kv.get(key.padEnd(4000))));
  assert.deepEqual(
    node.messages.map((message) => fromBinary(RequestsSchema, message).requests.length),
    [16, 4],
  );
  await kv.close();
  await until(() => node.streams.every(({ isOpen }) => !isOpen));
});

test("behind a proxy, an unresponsive member delays neither calls nor the exit", async (t) => {
  const sockets: Socket[] = [];
  const silent = createServer((socket) => sockets.push(socket.on("error", () => {})));
  await once(silent.listen(0, "127.0.0.1"), "listening");
  t.after(() => {
    silent.close();
    for (const socket of sockets) socket.destroy();
  });
  const node = await mockNode(t, `127.0.0.1:${(silent.address() as AddressInfo).port}`);
  const program = `
    import { Client } from "dynamo-kv";
    const kv = new Client({ endpoint: "http://${node.endpoint}", timeoutMs: ${HOUR_MS}, attemptTimeoutMs: ${HOUR_MS} });
    for (let round = 0; round < 50; round++) await kv.get("a");`;
  await run([process.execPath, "--input-type=module", "--eval", program]);
  await until(() => sockets.length > 0);
  assert.equal(sockets.length, 1);
});

test("an unreachable member and an unknown zone cause one warning each", async (t) => {
  let connections = 0;
  const resetting = createServer((socket) => {
    connections++;
    socket.destroy();
  });
  await once(resetting.listen(0, "127.0.0.1"), "listening");
  t.after(() => resetting.close());
  const address = `127.0.0.1:${(resetting.address() as AddressInfo).port}`;
  const node = await mockNode(t, address);
  const warn = t.mock.method(process, "emitWarning", () => {});
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint: `http://${node.endpoint}`, zone: "nowhere" });
  await until(async () => (await kv.get("a")) && connections >= 5);
  assert.deepEqual(
    warn.mock.calls.map((call) => String(call.arguments[0]).split(/[,;]/)[0]),
    [`no member is in the client's zone "nowhere"`, `cannot connect to member a at ${address}`],
  );
});

test("a stream is replaced when the token changes", async (t) => {
  const directory = tempDirectory(t);
  await using ring = await Ring.start({ tls: true });
  copyFileSync(join(ring.credentials ?? "", "ca.crt"), join(directory, "ca.crt"));
  const read = (name: string) => readFileSync(join(ring.credentials ?? "", "../nodes", name));
  const pair = { private_key: read("tls.key"), cert_chain: read("tls.crt") };
  const node = await mockNode(t, "", grpc.ServerCredentials.createSsl(null, [pair]));
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint: node.endpoint, credentials: directory });
  for (const token of ["old", "new"]) {
    writeFileSync(join(directory, "token"), token);
    await untilRouted(kv, ["a"]);
  }
  await until(() => !node.streams[0]?.isOpen);
  assert.deepEqual(node.streams, [
    { token: "Bearer old", isOpen: false },
    { token: "Bearer new", isOpen: true },
  ]);
});
