import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { mock, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import type { Client, DynamoError, Found } from "dynamo-kv";
import { Member } from "../dist/member.js";

/** Timeouts that a busy machine does not exceed. */
export const LONG_TIMEOUTS = { timeoutMs: 60_000, attemptTimeoutMs: 10_000 };

export const HOUR_MS = 3_600_000;

export const numbers = (count: number) => Array.from({ length: count }, (_, index) => String(index));

/** Asserts that a key was written with this TTL within the last five minutes. */
export function assertTtl(found: Found, ttlMs: number): void {
  const ageMs = ttlMs - (Number(found.expiresAt) - Date.now());
  assert(
    ageMs > -60_000 && ageMs < 300_000,
    `${found.key} expires at ${found.expiresAt}; expected a TTL of ${ttlMs} ms`,
  );
}

export async function until(condition: () => unknown): Promise<void> {
  const end = performance.now() + 60_000;
  while (!(await condition())) {
    assert(performance.now() < end, `condition not met within 60 s: ${condition}`);
    await sleep(10);
  }
}

/** Reads the keys until the client has a ready stream to each of their primaries. */
export async function untilRouted(kv: Client, keys: string[]): Promise<void> {
  const connect = mock.method(Member.prototype, "connect");
  await until(async () => {
    await Promise.all(keys.map((key) => kv.get(key)));
    return connect.mock.callCount() > 0 && connect.mock.calls.every((call) => (call.this as Member).isReady);
  });
  connect.mock.restore();
}

/**
 * Returns the error of a call that must fail. While a timeout ends the call before `hasProgressed` holds,
 * the call is made again with twice the timeout.
 */
export async function failureOf(
  kv: Client,
  call: (kv: Client) => Promise<unknown>,
  hasProgressed: (error: DynamoError) => boolean,
): Promise<DynamoError> {
  for (let timeoutMs = 300; ; timeoutMs *= 2) {
    const error: DynamoError = await call(kv.withOptions({ timeoutMs })).then(
      () => assert.fail("the call succeeded"),
      (error) => error,
    );
    if (hasProgressed(error)) return error;
    assert(timeoutMs < 30_000, error);
  }
}

export function tempDirectory(t: TestContext): string {
  const path = mkdtempSync(join(tmpdir(), "dynamo-kv-"));
  t.after(() => rmSync(path, { recursive: true }));
  return path;
}

/** Runs a command, and fails unless it exits with status 0 within the timeout. */
export async function run(command: string[], cwd = ".", env: Record<string, string | undefined> = {}) {
  // With NODE_TEST_CONTEXT the child's tests would report to this process's test runner.
  const options = { cwd, env: { ...process.env, NODE_TEST_CONTEXT: undefined, ...env }, timeout: 600_000 };
  return await promisify(execFile)(command[0] ?? "", command.slice(1), options).catch((error) => {
    assert.fail(`${error.message}${error.stdout}`);
  });
}

/** Starts a TCP proxy to a node, which counts connections and the bytes that clients send. */
export async function forward(t: TestContext, endpoint: string, host = "127.0.0.1", port = 0) {
  const open = new Set<Socket>();
  const proxy = { port, connections: 0, bytes: 0, open, close };
  const server = createServer((socket) => {
    proxy.connections++;
    open.add(socket);
    const upstream = connect(Number(endpoint.split(":")[1]), "127.0.0.1");
    socket.pipe(upstream).pipe(socket);
    socket.on("data", (data) => {
      proxy.bytes += data.length;
    });
    for (const side of [socket, upstream]) {
      side.setNoDelay().on("error", () => {});
      side.on("close", () => {
        open.delete(socket);
        socket.destroy();
        upstream.destroy();
      });
    }
  });
  await once(server.listen(port, host), "listening");
  proxy.port = (server.address() as AddressInfo).port;
  function close() {
    server.close();
    for (const socket of open) socket.destroy();
  }
  t.after(close);
  return proxy;
}

/** Starts proxies on 127.0.0.1, 127.0.0.2 and ::1 that have the same port. */
export async function forwardThree(t: TestContext, endpoint: string) {
  for (;;) {
    const first = await forward(t, endpoint);
    const on = (host: string) => forward(t, endpoint, host, first.port);
    try {
      return [first, await on("127.0.0.2"), await on("::1")] as const;
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "EADDRINUSE") throw error;
    }
  }
}
