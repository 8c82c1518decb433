// Spans, if the program has OpenTelemetry. The names are those of
// https://opentelemetry.io/docs/specs/semconv/database/database-spans/.

import { createRequire } from "node:module";
import type * as OpenTelemetry from "@opentelemetry/api";
import { DynamoError } from "./errors.js";

const api = load();

/** Not by `await import()`: with that, CommonJS programs could not `require` this package. */
function load(): typeof OpenTelemetry | undefined {
  try {
    return createRequire(import.meta.url)("@opentelemetry/api");
  } catch {
    return undefined;
  }
}

/** `run` gets the headers by which nodes know that their work belongs to the span. */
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
