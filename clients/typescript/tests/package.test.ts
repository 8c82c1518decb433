// The package, as its users get it.

import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { fromBinary } from "@bufbuild/protobuf";
import { type FileDescriptorProto, FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { Ring } from "dynamo-kv/testing";
import { file_dynamo_kv_kv } from "../dist/kv_pb.js";
import { folder, run } from "./help.js";

/** Uses what the README's examples export, which are files named by their order. */
const MAIN = `
import { cart } from "./1.js";
import { login, logout, userOf } from "./2.js";
import { allowed } from "./3.js";
import { followSale, setSale } from "./4.js";
import "./0.js";

const token = await login("alice");
const visits = await Promise.all([userOf(token), userOf(token)]);
await logout(token);
const sales: boolean[] = [];
const stop = new AbortController();
await followSale((sale) => (sales.push(sale) === 1 ? setSale(true) : stop.abort()), stop.signal).catch(() => {});
const limited = [await allowed("alice", 1), await allowed("alice", 0)];
console.log(JSON.stringify([[...(await cart.members())], visits, await userOf(token), limited, sales]));
`;

test("the README's examples compile and run in a project that has installed the package", async (t) => {
  const project = folder(t);
  const write = (name: string, text: string) => writeFileSync(join(project, name), text);
  const packed = await run(["npm", "pack", "--ignore-scripts", "--pack-destination", project]);
  write("package.json", '{ "type": "module" }');
  await run(["npm", "install", "--prefer-offline", "--no-audit", "--no-fund", `./${packed.stdout.trim()}`], project);
  const examples = [...readFileSync("README.md", "utf8").matchAll(/^```ts\n(.*?)^```/gms)];
  for (const [at, example] of examples.entries()) write(`${at}.ts`, example[1] ?? "");
  assert.equal(examples.length, 6);
  write("main.ts", MAIN);
  const tsc = "tsc --strict --exactOptionalPropertyTypes --noUncheckedIndexedAccess --module nodenext --target es2022";
  // The package's types need none of Node; the example of a test does.
  await run([...tsc.split(" "), "main.ts"], project);
  const types = dirname(dirname(createRequire(import.meta.url).resolve("@types/node/package.json")));
  await run([...tsc.split(" "), "--typeRoots", types, "--types", "node", "--skipLibCheck", "5.ts"], project);

  await using ring = await Ring.start();
  const { stdout, stderr } = await run([process.execPath, "main.js"], project, { DYNAMO_ENDPOINT: ring.endpoint });
  assert.equal(stdout + stderr, 'open\n[["milk"],["alice","alice"],null,[true,false],[false,true]]\n');
  assert.match((await run([process.execPath, "--test-reporter=tap", "5.js"], project)).stdout, /^# pass 1$/m);
});

test("the generated code is that of the protocol", async (t) => {
  const output = join(folder(t), "set");
  const protoc = [process.env.KV_PYTHON ?? "python3", "-m", "grpc_tools.protoc"];
  await run([...protoc, "-I", `${process.env.KV_CHECKOUT}/proto/proto`, "-o", output, "dynamo/v1/kv.proto"]);
  const [now] = fromBinary(FileDescriptorSetSchema, readFileSync(output)).file;
  // Names of types have the package in them, and only some compilers write the names for JSON.
  const shape = (file: FileDescriptorProto | undefined) =>
    JSON.stringify(
      [file?.messageType, file?.enumType, file?.service],
      (name, one) => (name === "jsonName" ? undefined : one),
      1,
    ).replaceAll(/\.dynamo(\.v1|_kv)\./g, ".");
  assert(shape(file_dynamo_kv_kv.proto) === shape(now), "run clients/typescript/generate");
});

test("a ring that cannot start says why", async (t) => {
  await assert.rejects(Ring.start({ nodes: 0 }), /did not start.*0 nodes/s);
  const before = process.env;
  t.after(() => {
    process.env = before;
  });
  process.env = { ...before, DYNAMO_LOCAL: join(folder(t), "absent") };
  await assert.rejects(Ring.start(), /absent/);
});
