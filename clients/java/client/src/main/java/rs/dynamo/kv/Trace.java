package rs.dynamo.kv;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import java.util.function.BiConsumer;

/** The span of one operation. This class does nothing: it stands in where the program has no OpenTelemetry. */
class Trace {
    static final Trace NONE = new Trace();
    private static final boolean TRACED = has("io.opentelemetry.api.GlobalOpenTelemetry");

    static Trace begin(String operation, String bucket) {
        return TRACED ? Real.start(operation, bucket) : NONE;
    }

    private static boolean has(String name) {
        try {
            Class.forName(name);
            return true;
        } catch (ClassNotFoundException absent) {
            return false;
        }
    }

    /** Tells the headers by which nodes know that their work belongs to this span. */
    void headers(BiConsumer<String, String> set) {}

    /** The error is null after a success. */
    void end(Throwable error) {}

    /** The names are those of https://opentelemetry.io/docs/specs/semconv/database/database-spans/. */
    private static final class Real extends Trace {
        private static volatile boolean old;

        private final Span span;

        private Real(Span span) {
            this.span = span;
        }

        static Trace start(String operation, String bucket) {
            return new Real(global().getTracer("rs.dynamo.kv")
                    .spanBuilder(operation + " " + bucket)
                    .setSpanKind(SpanKind.CLIENT)
                    .setAttribute("db.system.name", "dynamo-kubernetes")
                    .setAttribute("db.operation.name", operation)
                    .setAttribute("db.collection.name", bucket)
                    .startSpan());
        }

        /** After {@code get()} the program can no longer register its SDK, but old releases have nothing else. */
        private static OpenTelemetry global() {
            try {
                return old ? GlobalOpenTelemetry.get() : GlobalOpenTelemetry.getOrNoop();
            } catch (NoSuchMethodError missing) {
                old = true;
                return GlobalOpenTelemetry.get();
            }
        }

        @Override
        void headers(BiConsumer<String, String> set) {
            W3CTraceContextPropagator.getInstance().inject(Context.root().with(span), set, BiConsumer::accept);
        }

        @Override
        void end(Throwable error) {
            if (error != null) {
                String reason = error instanceof DynamoException ours ? ours.reason() : "";
                span.setAttribute(
                        "error.type", reason.isEmpty() ? error.getClass().getName() : reason);
                span.setStatus(StatusCode.ERROR, String.valueOf(error.getMessage()));
            }
            span.end();
        }
    }
}
