package rs.dynamo.kv;

import io.grpc.Metadata;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiConsumer;

/** State shared by a client and all clients derived from it. */
final class Cluster {
    /** The credentials of a connection. The token may be empty, and {@code tls} is null for plaintext. */
    record Identity(String token, Credentials.Tls tls) {}

    final Nodes nodes;
    final Router router;
    final Binding binding = new Binding(this);
    final ConcurrencyLimiter limiter = new ConcurrencyLimiter();
    /** The highest policy version seen for each bucket. Requests carry it, so no node applies an older policy. */
    final Map<String, Long> policyVersions = new ConcurrentHashMap<>();

    final Set<Watch<?>> watches = ConcurrentHashMap.newKeySet();
    private final Credentials credentials;
    private final boolean isBackground;

    Cluster(Endpoints endpoints, Nodes.Resolver resolver, RoutingOptions options, boolean isBackground) {
        this.isBackground = isBackground;
        nodes = new Nodes(endpoints, resolver);
        credentials = endpoints.credentials();
        router = new Router(this, options);
    }

    boolean hasCredentials() {
        return credentials != null;
    }

    /** Reads the current credentials. */
    Identity identity() {
        return new Identity(token(), nodes.tls());
    }

    private String token() {
        return hasCredentials() ? credentials.token() : "";
    }

    /** Returns the headers for one attempt, with the current token and the client's cluster. */
    Metadata headers(Trace trace) {
        var headers = unboundHeaders(trace);
        if (!binding.id().isEmpty()) {
            headers.put(Binding.HEADER, binding.id());
        }
        return headers;
    }

    /** Returns headers that a node of any cluster accepts. */
    Metadata unboundHeaders(Trace trace) {
        return headers(trace, token());
    }

    Metadata headers(Trace trace, String token) {
        var headers = new Metadata();
        BiConsumer<String, String> set =
                (name, value) -> headers.put(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER), value);
        trace.headers(set);
        if (!token.isEmpty()) {
            set.accept("authorization", "Bearer " + token);
        }
        if (isBackground) {
            set.accept("dynamo-priority", "background");
        }
        return headers;
    }

    void close() {
        watches.forEach(Watch::close);
        router.close();
        nodes.close();
    }
}
