// Creates spans if OpenTelemetry is installed. Attribute names follow
// https://opentelemetry.io/docs/specs/semconv/database/database-spans/.

import { createRequire } from "node:module";
import type * as OpenTelemetry from "@opentelemetry/api";
import { DynamoError } from "./errors.js";

const api = load();

/** Loads synchronously, because a top-level `await` would stop CommonJS code from requiring this package. */
function load(): typeof OpenTelemetry | undefined {
  try {
    return createRequire(import.meta.url)("@opentelemetry/api");
  } catch {
    return undefined;
  }
}

/** Runs an operation in a span. `run` receives the headers that propagate the trace context to the nodes. */
export async function traced<T>(
  operation: string,
  bucket: string,
  run: (headers: Record<string, string>) => Promise<T>,
): Promise<T> {
  if (!api) return await run({});
  const span = api.trace.getTracer("dynamo-kv").startSpan(`${operation} ${bucket}`, {
    kind: api.SpanKind.CLIENT,
    attributes: { "db.system.name": "dynamo-kubernetes", "db.operation.name": operation, "db.collection.name": bucket },
  });
  const context = span.spanContext();
  const traceparent = `00-${context.traceId}-${context.spanId}-0${context.traceFlags & 1}`;
  try {
    return await run(api.isSpanContextValid(context) ? { traceparent } : {});
  } catch (error) {
    const name = error instanceof Error ? error.name : "_OTHER";
    span.setAttribute("error.type", (error instanceof DynamoError && error.reason) || name);
    span.setStatus({ code: api.SpanStatusCode.ERROR, message: String(error) });
    throw error;
  } finally {
    span.end();
  }
}
