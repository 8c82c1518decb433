// The packed package, and the README's examples.

import assert from "node:assert/strict";
import { copyFileSync, mkdirSync, readFileSync, symlinkSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import { type TestContext, test } from "node:test";
import { fromBinary } from "@bufbuild/protobuf";
import { type FileDescriptorProto, FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";
import { Ring } from "dynamo-kv/testing";
import { file_dynamo_kv_kv } from "../dist/kv_pb.js";
import { run, tempDirectory } from "./helpers.mjs";

test("the README's examples compile and run, also in parallel and during faults", async (t) => {
  const project = tempDirectory(t);
  const write = (name: string, text: string) => writeFileSync(join(project, name), text);
  const packed = await run(["npm", "pack", "--ignore-scripts", "--pack-destination", project]);
  write("package.json", '{ "type": "module" }');
  await run(["npm", "install", "--prefer-offline", "--no-audit", "--no-fund", `./${packed.stdout.trim()}`], project);
  const names = Array.from(readFileSync("README.md", "utf8").matchAll(/^```ts\n(.*?)^```/gms), ([, code = ""]) => {
    const name = /^\/\/ (\S+\.ts)\n/.exec(code)?.[1] ?? assert.fail(`an example has no file name:\n${code}`);
    write(name, code);
    return name;
  });
  const withPeers = ["app.ts", "cache.ts", "crash.test.ts"];
  const standalone = ["cart.ts", "flag.ts", "invoices.ts", "limiter.ts", "lock.ts", "sessions.ts", "shop.ts"];
  assert.deepEqual(names.sort(), [...withPeers, ...standalone].sort());

  // The main entry point needs neither Node's types nor the optional peer dependencies.
  const tsc = "tsc --strict --exactOptionalPropertyTypes --noUncheckedIndexedAccess --module nodenext --target es2025";
  await run([...tsc.split(" "), ...standalone], project);
  await run([process.execPath, "--input-type=module", "--eval", 'import "dynamo-kv"'], project);
  mkdirSync(join(project, "node_modules/@types"), { recursive: true });
  const modules = dirname(dirname(createRequire(import.meta.url).resolve("express/package.json")));
  for (const name of ["keyv", "express", "express-session", "@types/express", "@types/express-session"]) {
    symlinkSync(join(modules, name), join(project, "node_modules", name));
  }
  const types = ["--typeRoots", join(modules, "@types"), "--types", "node", "--skipLibCheck"];
  await run([...tsc.split(" "), ...types, ...withPeers], project);

  // Jest cannot require an ES module. Both module systems must get the same classes.
  const program = `
    for (const entry of ["/testing", "/keyv", "/express-session"]) require("dynamo-kv" + entry);
    import("dynamo-kv").then(({ Client }) => require("node:assert").equal(Client, require("dynamo-kv").Client));`;
  await run([process.execPath, "--no-require-module", "--eval", program], project);

  copyFileSync("build/recipes.mjs", join(project, "recipes.js"));
  const { stdout, stderr } = await run([process.execPath, "recipes.js"], project);
  // A client warns about a stopped node, and must print nothing else.
  const unexpected = stderr.replace(/^.*(cannot connect to member|--trace-warnings).*\n/gm, "");
  assert.equal(stdout + unexpected, "open\n{ cents: 119 }\n");
  assert.match((await run([process.execPath, "--test-reporter=tap", "crash.test.js"], project)).stdout, /^# pass 1$/m);
});

test("the generated code matches kv.proto", async (t) => {
  const output = join(tempDirectory(t), "set");
  const protoc = [process.env.KV_PYTHON ?? "python3", "-m", "grpc_tools.protoc"];
  await run([...protoc, "-I", `${process.env.KV_CHECKOUT}/proto/proto`, "-o", output, "dynamo/v1/kv.proto"]);
  const [now] = fromBinary(FileDescriptorSetSchema, readFileSync(output)).file;
  // Type names include the package, and only some compilers emit JSON names.
  const shape = (file: FileDescriptorProto | undefined) =>
    JSON.stringify(
      [file?.messageType, file?.enumType, file?.service],
      (name, one) => (name === "jsonName" ? undefined : one),
      1,
    ).replaceAll(/\.dynamo(\.v1|_kv)\./g, ".");
  assert(shape(file_dynamo_kv_kv.proto) === shape(now), "run clients/typescript/generate");
});

function useDynamoLocal(t: TestContext, path: string): void {
  const before = process.env;
  t.after(() => {
    process.env = before;
  });
  process.env = { ...before, DYNAMO_LOCAL: path };
}

test("a ring that cannot start reports the cause", async (t) => {
  await assert.rejects(Ring.start({ nodes: 0 }), /did not start.*0 nodes/s);
  useDynamoLocal(t, join(tempDirectory(t), "absent"));
  await assert.rejects(Ring.start(), /absent/);
});

test("concurrent commands of a ring each wait for their own confirmation", async (t) => {
  const path = join(tempDirectory(t), "confirms-one-command");
  const script = "echo export DYNAMO_ENDPOINT=127.0.0.1:1; read -r _; echo paused node-1; read -r _";
  writeFileSync(path, `#!/bin/sh\n${script}\n`, { mode: 0o700 });
  useDynamoLocal(t, path);
  await using ring = await Ring.start();
  const [first, second] = await Promise.allSettled([ring.pause("node-1"), ring.pause("node-2")]);
  assert.deepEqual([first.status, second.status], ["fulfilled", "rejected"]);
});
