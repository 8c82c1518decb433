package rs.dynamo.kv;

import io.grpc.Metadata;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiConsumer;

/** What all clients that were made from one share. */
final class Cluster {
    final Nodes nodes;
    final Load load = new Load();
    /** The highest version of each bucket's policy that a node has told. No node may serve by an older one. */
    final Map<String, Long> policies = new ConcurrentHashMap<>();

    final Set<Watch<?>> watches = ConcurrentHashMap.newKeySet();
    private final Credentials credentials;

    Cluster(Endpoints endpoints, Nodes.Resolver resolver) {
        nodes = new Nodes(endpoints, resolver);
        credentials = endpoints.credentials();
    }

    /** For one attempt, with the token of the moment. */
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
