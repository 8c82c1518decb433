// The connection to one node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerHttp2Stream } from "node:http2";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import { Channel } from "../dist/channel.js";
import { KeyValue } from "../dist/kv_pb.js";
import { HOUR_MS } from "./helpers.mjs";

test("reconnections cause no warning of a listener leak", async (t) => {
  let connections = 0;
  const server = createServer()
    .on("session", () => connections++)
    .on("stream", (stream: ServerHttp2Stream) => {
      stream.respond({ ":status": 200, "grpc-status": 14 }, { endStream: true });
      stream.session?.close();
    });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const warn = t.mock.method(process, "emitWarning", () => {});
  const channel = new Channel({ host: "node", port: (server.address() as AddressInfo).port }, "127.0.0.1", undefined);
  t.after(() => channel.close());
  const call = { headers: {}, timeoutMs: HOUR_MS, signal: undefined };
  while (connections < 20) await channel.unary(KeyValue.method.get, {}, call);
  assert.equal(warn.mock.callCount(), 0);
});
