// Three nodes with TLS.

import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";
import { rootCertificates } from "node:tls";
import { Client } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { folder, PATIENT, run, until } from "./help.js";

const ring = await Ring.start({ nodes: 3, tls: true });
after(() => ring.stop());
const { endpoint, credentials = "" } = ring;

test("the token is read for each call", async (t) => {
  const own = folder(t);
  copyFileSync(join(credentials, "ca.crt"), join(own, "ca.crt"));
  await using kv = new Client({ ...PATIENT, endpoint, credentials: own });
  await assert.rejects(kv.get("a"), { name: "Denied", reason: "NO_IDENTITY" });
  writeFileSync(join(own, "token"), "no.such.token\n");
  await assert.rejects(kv.get("a"), { name: "Denied", reason: "INVALID_TOKEN" });
  writeFileSync(join(own, "token"), "a secret");
  await assert.rejects(kv.get("a"), (error: Error) => error.name === "Invalid" && !error.message.includes("secret"));
});

test("certificates are checked, and new ones are taken however they were saved", async (t) => {
  const own = folder(t);
  assert.throws(() => new Client({ endpoint, credentials: own }), /ca.crt is missing/);
  writeFileSync(join(own, "ca.crt"), "nothing");
  assert.throws(() => new Client({ endpoint, credentials: own }), /cannot be used/);
  writeFileSync(join(own, "ca.crt"), rootCertificates[0] ?? "");
  await using kv = new Client({ endpoint, credentials: own, timeoutMs: 300 });
  await assert.rejects(kv.add("a", "x"), { name: "Unavailable", outcome: "not_applied" });
  for (const name of ["ca.crt", "tls.crt", "tls.key"]) {
    const text = `\ufeff${readFileSync(join(credentials, name))}`;
    writeFileSync(join(own, name), text, name === "ca.crt" ? "utf16le" : "utf8");
  }
  await kv.withOptions(PATIENT).add("a", "x");
});

test("the certificate must have the name that was looked up", async (t) => {
  t.mock.method(dns, "lookup", async () => [{ address: "127.0.0.1" }]);
  const named = (name: string) => endpoint.replaceAll("127.0.0.1", name);
  await using right = new Client({ ...PATIENT, endpoint: named("localhost"), credentials });
  await right.get("a");
  await using wrong = new Client({ endpoint: named("elsewhere.test"), credentials, timeoutMs: 300 });
  await until(() =>
    wrong.get("a").then(
      () => assert.fail("it was served"),
      (error) => /altnames/.test(error.message),
    ),
  );
});

test("a frozen node fails no call, and keeps no process from ending", async (t) => {
  const kv = ring.client({ timeoutMs: 30_000 });
  for (const name of "abc") await kv.add(name, name);
  await ring.pause("node-2");
  t.after(() => ring.resume());
  // Its handshake with the frozen node never ends. The folder says where the nodes are.
  const program = `
    import { Client } from "dynamo-kv";
    const kv = new Client({ timeoutMs: 30_000 });
    for (const name of "abc") await kv.put(name, name);`;
  const env = { DYNAMO_CREDENTIALS: credentials, DYNAMO_ENDPOINT: undefined };
  let ended = false;
  const other = run([process.execPath, "--input-type=module", "--eval", program], ".", env).finally(() => {
    ended = true;
  });
  await until(async () => {
    await Promise.all([..."abc"].map((name) => kv.put(name, name)));
    return ended;
  });
  assert.equal((await other).stderr, "");
});
