// Creates spans if OpenTelemetry is installed. Attribute names follow
// https://opentelemetry.io/docs/specs/semconv/database/database-spans/.

import type * as OpenTelemetry from "@opentelemetry/api";
import { Conflict, DynamoError } from "./errors.js";

const api = load();

function load(): typeof OpenTelemetry | undefined {
  try {
    return require("@opentelemetry/api");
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
    const isMiss = error instanceof Conflict && !error.current.exists;
    if (!isMiss) {
      // The error's message is omitted, because it can contain the key.
      const type = (error instanceof DynamoError && error.reason) || (error instanceof Error ? error.name : "_OTHER");
      span.setAttribute("error.type", type);
      span.setStatus({ code: api.SpanStatusCode.ERROR, message: type });
    }
    throw error;
  } finally {
    span.end();
  }
}
