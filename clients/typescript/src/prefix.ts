// Operations on all keys with a prefix, for the adapters. They hold one chunk of values at a time.

import { BATCH_KEYS_MAX } from "./batches.js";
import type { Client } from "./client.js";
import type { Found } from "./found.js";

/** Yields each existing key with the prefix. Concurrently written keys may be missing. */
export async function* scanPrefix(client: Client, prefix: string): AsyncGenerator<Found> {
  for await (const keys of listChunks(client, prefix)) {
    for (const found of (await client.getMany(keys)).values()) if (found.exists) yield found;
  }
}

/** Deletes the keys with the prefix. Concurrently written keys may remain. */
export async function clearPrefix(client: Client, prefix: string): Promise<void> {
  for await (const keys of listChunks(client, prefix)) await client.deleteMany(keys);
}

async function* listChunks(client: Client, prefix: string): AsyncGenerator<string[]> {
  const chunk: string[] = [];
  for await (const key of client.keys(prefix)) {
    if (chunk.push(key) === BATCH_KEYS_MAX) yield chunk.splice(0);
  }
  yield chunk;
}
