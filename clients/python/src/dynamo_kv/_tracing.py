"""Tracing spans, if OpenTelemetry is installed.

Attribute names follow https://opentelemetry.io/docs/specs/semconv/database/database-spans/.
"""

from ._errors import Conflict, Error
from ._found import Absent

try:
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _HAS_OPENTELEMETRY = False
else:
    _HAS_OPENTELEMETRY = True


class TracerCache:
    """The tracer of the application's provider.

    The SDK's ``TracerProvider.get_tracer`` calls ``warnings.filterwarnings``, after which Python repeats the warnings
    that it has already shown. It therefore must not run for every operation.
    """

    def __init__(self) -> None:
        self._entry: tuple[trace.TracerProvider, trace.Tracer] | None = None

    def current(self) -> trace.Tracer:
        """Returns the tracer, and creates a new one if the provider has changed."""
        provider, entry = trace.get_tracer_provider(), self._entry
        if entry is None or entry[0] is not provider:
            entry = self._entry = provider, trace.get_tracer("dynamo_kv", tracer_provider=provider)
        return entry[1]


_tracers = TracerCache()


class Span:
    """The span of one operation. A no-op without OpenTelemetry."""

    def __init__(self, operation: str, bucket: str) -> None:
        self._span = None
        if _HAS_OPENTELEMETRY:
            attributes = {
                "db.system.name": "dynamo-kubernetes",
                "db.operation.name": operation,
                "db.collection.name": bucket or "default",
            }
            name = f"{operation} {bucket or 'default'}"
            self._span = _tracers.current().start_span(name, kind=trace.SpanKind.CLIENT, attributes=attributes)

    def headers(self) -> tuple[tuple[str, str], ...]:
        """Returns the W3C trace context headers, which make this span the parent of the nodes' spans."""
        if self._span is None or self._span is trace.INVALID_SPAN:
            return ()
        carrier: dict[str, str] = {}
        TraceContextTextMapPropagator().inject(carrier, trace.set_span_in_context(self._span))
        return tuple(carrier.items())

    def end(self, error: BaseException | None) -> None:
        """Ends the span, and records the type of the operation's error. The message is omitted: it can have a key."""
        if self._span is None:
            return
        if error is not None and not isinstance(error, GeneratorExit) and not is_miss(error):
            error_type = (isinstance(error, Error) and error.reason) or type(error).__name__
            self._span.set_attribute("error.type", error_type)
            self._span.set_status(trace.StatusCode.ERROR, error_type)
        self._span.end()


def is_miss(error: BaseException) -> bool:
    """Returns true if the error only reports that the key has no value."""
    return isinstance(error, Absent) or (isinstance(error, Conflict) and not getattr(error, "current", True))
