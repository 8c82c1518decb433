import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

/** For tests that are not about time, on a busy machine. */
export const PATIENT = { timeoutMs: 30_000, attemptTimeoutMs: 10_000 };

export async function until(condition: () => unknown): Promise<void> {
  const end = performance.now() + 30_000;
  while (!(await condition())) {
    assert(performance.now() < end, `it did not happen in 30 s: ${condition}`);
    await sleep(10);
  }
}

export async function all<T>(some: AsyncIterable<T>): Promise<T[]> {
  const list = [];
  for await (const one of some) list.push(one);
  return list;
}

export function folder(t: TestContext): string {
  const path = mkdtempSync(join(tmpdir(), "dynamo-kv-"));
  t.after(() => rmSync(path, { recursive: true }));
  return path;
}

/** Fails unless the program ends by itself, and well. */
export async function run(command: string[], cwd = ".", env: Record<string, string | undefined> = {}) {
  // With NODE_TEST_CONTEXT a program's tests would report to this one's runner.
  const options = { cwd, env: { ...process.env, NODE_TEST_CONTEXT: undefined, ...env }, timeout: 120_000 };
  return await promisify(execFile)(command[0] ?? "", command.slice(1), options).catch((error) => {
    assert.fail(`${error.message}${error.stdout}`);
  });
}

/** Another address for a node. */
export async function forward(t: TestContext, endpoint: string, host = "127.0.0.1", port = 0) {
  const open = new Set<Socket>();
  const way = { port, connections: 0, open };
  const server = createServer((socket) => {
    way.connections++;
    open.add(socket);
    const onward = connect(Number(endpoint.split(":")[1]), "127.0.0.1");
    socket.pipe(onward).pipe(socket);
    for (const side of [socket, onward]) {
      side.setNoDelay().on("error", () => {});
      side.on("close", () => {
        open.delete(socket);
        socket.destroy();
        onward.destroy();
      });
    }
  });
  await once(server.listen(port, host), "listening");
  way.port = (server.address() as AddressInfo).port;
  t.after(() => {
    server.close();
    for (const socket of open) socket.destroy();
  });
  return way;
}
