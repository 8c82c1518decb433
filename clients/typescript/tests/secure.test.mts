// Three nodes with TLS.

import assert from "node:assert/strict";
import dns from "node:dns/promises";
import { copyFileSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { after, test } from "node:test";
import { rootCertificates } from "node:tls";
import { Client } from "dynamo-kv";
import { Ring } from "dynamo-kv/testing";
import { failureOf, LONG_TIMEOUTS, run, tempDirectory, until } from "./helpers.mjs";

const ring = await Ring.start({ nodes: 3, tls: true });
after(() => ring.stop());
const { endpoint, credentials = "" } = ring;

test("the token is read for each call", async (t) => {
  const directory = tempDirectory(t);
  copyFileSync(join(credentials, "ca.crt"), join(directory, "ca.crt"));
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint, credentials: directory });
  await assert.rejects(kv.get("a"), { name: "Denied", reason: "NO_IDENTITY" });
  writeFileSync(join(directory, "token"), "no.such.token\n");
  await assert.rejects(kv.get("a"), { name: "Denied", reason: "INVALID_TOKEN" });
  writeFileSync(join(directory, "token"), "a secret");
  await assert.rejects(kv.get("a"), (error: Error) => error.name === "Invalid" && !error.message.includes("secret"));
});

test("a denial is final only with freshly read credentials", async (t) => {
  for (const read of [(kv: Client) => kv.get("a"), (kv: Client) => kv.watch("a").next()]) {
    const directory = tempDirectory(t);
    const copy = (name: string) => copyFileSync(join(credentials, name), join(directory, name));
    copy("ca.crt");
    await using kv = new Client({ ...LONG_TIMEOUTS, endpoint, credentials: directory });
    await assert.rejects(read(kv), { name: "Denied", reason: "NO_IDENTITY" });
    ["tls.crt", "tls.key"].forEach(copy);
    await read(kv);
  }
});

test("certificates are checked, and reloaded in any text encoding", async (t) => {
  const directory = tempDirectory(t);
  assert.throws(() => new Client({ endpoint, credentials: directory }), /ca.crt is missing/);
  writeFileSync(join(directory, "ca.crt"), "nothing");
  assert.throws(() => new Client({ endpoint, credentials: directory }), /cannot be used/);
  writeFileSync(join(directory, "ca.crt"), rootCertificates[0] ?? "");
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint, credentials: directory });
  const { name, outcome } = await failureOf(
    kv,
    (impatient) => impatient.add("a", "x"),
    (error) => error.message.includes("certificate"),
  );
  assert.deepEqual([name, outcome], ["Unavailable", "not_applied"]);
  for (const name of ["ca.crt", "tls.crt", "tls.key"]) {
    const text = `\ufeff${readFileSync(join(credentials, name))}`;
    writeFileSync(join(directory, name), text, name === "ca.crt" ? "utf16le" : "utf8");
  }
  await kv.add("a", "x");
});

test("ca.crt need not contain a root", async (t) => {
  const directory = tempDirectory(t);
  copyFileSync(join(credentials, "../nodes/tls.crt"), join(directory, "ca.crt"));
  await using kv = new Client({ ...LONG_TIMEOUTS, endpoint, credentials: directory });
  await assert.rejects(kv.get("a"), { name: "Denied", reason: "NO_IDENTITY" });
});

test("the certificate must match the endpoint's host name", async (t) => {
  t.mock.method(dns, "lookup", async () => [{ address: "127.0.0.1" }]);
  const withHost = (name: string) => endpoint.replaceAll("127.0.0.1", name);
  await using right = new Client({ ...LONG_TIMEOUTS, endpoint: withHost("localhost"), credentials });
  await right.get("a");
  await using wrong = new Client({ ...LONG_TIMEOUTS, endpoint: withHost("elsewhere.test"), credentials });
  await failureOf(
    wrong,
    (impatient) => impatient.get("a"),
    (error) => error.message.includes("altnames"),
  );
});

test("a frozen node neither fails calls nor prevents the process from exiting", async (t) => {
  const kv = ring.client({ timeoutMs: 30_000 });
  for (const name of "abc") await kv.add(name, name);
  await ring.pause("node-2");
  t.after(() => ring.resume());
  // The child's handshake with the frozen node never completes. The endpoint comes from the credentials directory.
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
