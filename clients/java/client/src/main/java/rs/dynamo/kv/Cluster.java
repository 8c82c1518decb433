package rs.dynamo.kv;

import io.grpc.Metadata;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiConsumer;

/** State shared by a client and all clients derived from it. */
final class Cluster {
    final Nodes nodes;
    final ConcurrencyLimiter limiter = new ConcurrencyLimiter();
    /** The highest policy version seen for each bucket. Requests carry it, so no node applies an older policy. */
    final Map<String, Long> policyVersions = new ConcurrentHashMap<>();

    final Set<Watch<?>> watches = ConcurrentHashMap.newKeySet();
    private final Credentials credentials;

    Cluster(Endpoints endpoints, Nodes.Resolver resolver) {
        nodes = new Nodes(endpoints, resolver);
        credentials = endpoints.credentials();
    }

    /** Returns the headers for one attempt, with the current token. */
    Metadata headers(Trace trace) {
        var headers = new Metadata();
        BiConsumer<String, String> set =
                (name, value) -> headers.put(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER), value);
        trace.headers(set);
        String token = credentials == null ? "" : credentials.token();
        if (!token.isEmpty()) {
            set.accept("authorization", "Bearer " + token);
        }
        return headers;
    }

    void close() {
        watches.forEach(Watch::close);
        nodes.close();
    }
}
