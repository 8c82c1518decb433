package rs.dynamo.kv;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import java.util.HashMap;
import java.util.function.BiConsumer;

/** The span of one operation. This base class is the no-op used when OpenTelemetry is not on the class path. */
class Trace {
    static final Trace NONE = new Trace();
    private static final boolean HAS_OPENTELEMETRY = hasClass("io.opentelemetry.api.GlobalOpenTelemetry");

    static Trace begin(String operation, String bucket) {
        return HAS_OPENTELEMETRY ? OpenTelemetryTrace.start(operation, bucket) : NONE;
    }

    private static boolean hasClass(String name) {
        try {
            Class.forName(name);
            return true;
        } catch (ClassNotFoundException absent) {
            return false;
        }
    }

    /** Sets the headers that propagate this span's context to the nodes. */
    void headers(BiConsumer<String, String> set) {}

    /** Returns the W3C trace context for a request on a stream, or an empty string if there is none. */
    String traceparent() {
        return "";
    }

    /** Ends the span. {@code error} is null on success. Its message is not recorded, because it can contain a key. */
    void end(Throwable error) {}

    /** Attribute names follow https://opentelemetry.io/docs/specs/semconv/database/database-spans/. */
    private static final class OpenTelemetryTrace extends Trace {
        private static volatile boolean isLegacyApi;

        private final Span span;

        private OpenTelemetryTrace(Span span) {
            this.span = span;
        }

        static Trace start(String operation, String bucket) {
            return new OpenTelemetryTrace(global().getTracer("rs.dynamo.kv")
                    .spanBuilder(operation + " " + bucket)
                    .setSpanKind(SpanKind.CLIENT)
                    .setAttribute("db.system.name", "dynamo-kubernetes")
                    .setAttribute("db.operation.name", operation)
                    .setAttribute("db.collection.name", bucket)
                    .startSpan());
        }

        /** Prefers {@code getOrNoop()}, which older releases lack: {@code get()} prevents registering an SDK later. */
        private static OpenTelemetry global() {
            try {
                return isLegacyApi ? GlobalOpenTelemetry.get() : GlobalOpenTelemetry.getOrNoop();
            } catch (NoSuchMethodError missing) {
                isLegacyApi = true;
                return GlobalOpenTelemetry.get();
            }
        }

        @Override
        void headers(BiConsumer<String, String> set) {
            W3CTraceContextPropagator.getInstance().inject(Context.root().with(span), set, BiConsumer::accept);
        }

        @Override
        String traceparent() {
            var headers = new HashMap<String, String>();
            headers(headers::put);
            return headers.getOrDefault("traceparent", "");
        }

        @Override
        void end(Throwable error) {
            boolean isMiss = error instanceof ConflictException conflict
                    && conflict.current() != null
                    && conflict.current().isAbsent();
            if (error != null && !isMiss) {
                String reason = error instanceof DynamoException dynamoError ? dynamoError.reason() : "";
                String type = reason.isEmpty() ? error.getClass().getName() : reason;
                span.setAttribute("error.type", type);
                span.setStatus(StatusCode.ERROR, type);
            }
            span.end();
        }
    }
}
