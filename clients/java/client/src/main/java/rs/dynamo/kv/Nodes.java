package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.Status.Code;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.UnknownHostException;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;
import rs.dynamo.kv.Credentials.Tls;
import rs.dynamo.kv.Endpoints.HostPort;

/** The endpoints: their discovery and load balancing. */
final class Nodes {
    /** DNS names and credentials are refreshed at the first use after this interval, or sooner after a failure. */
    private static final long REFRESH_INTERVAL = SECONDS.toNanos(10);

    private static final long REFRESH_INTERVAL_AFTER_FAILURE = SECONDS.toNanos(1);
    /** Once the addresses are this old, a call waits up to {@link #STALE_WAIT} for the refresh. */
    private static final long STALE_AGE = SECONDS.toNanos(15);

    private static final long STALE_WAIT = MILLISECONDS.toNanos(200);

    interface Resolver {
        InetAddress[] addresses(String host) throws UnknownHostException;
    }

    private final Endpoints endpoints;
    private final Resolver resolver;
    /** Starts at a random offset, so that clients do not all begin at the same node. */
    private final AtomicLong roundRobin =
            new AtomicLong(ThreadLocalRandom.current().nextInt(1 << 16));

    private volatile List<Node> all = List.of();
    private volatile String problem = "no node's address is known yet";
    private volatile boolean hasRecentFailure;
    private volatile Tls tls;
    private CompletableFuture<Void> pendingRefresh = completedFuture(null);
    private long refreshedAt = System.nanoTime() - STALE_AGE;
    private long deniedAt = System.nanoTime() - REFRESH_INTERVAL;
    private boolean closed;

    Nodes(Endpoints endpoints, Resolver resolver) {
        this.endpoints = endpoints;
        this.resolver = resolver;
        tls = endpoints.credentials() == null ? null : endpoints.credentials().tls(null);
    }

    /** Completes when one node is connected, or all connection attempts have failed. */
    CompletableFuture<Void> connected() {
        var done = new CompletableFuture<Void>();
        refreshIfDue(STALE_AGE)
                .thenRunAsync(
                        () -> {
                            var connections = all.stream()
                                    .map(node -> node.connected().thenAccept(connected -> {
                                        if (connected) {
                                            done.complete(null);
                                        }
                                    }));
                            CompletableFuture.allOf(connections.toArray(CompletableFuture<?>[]::new))
                                    .thenRun(() -> done.complete(null));
                        },
                        Threads.POOL);
        return done;
    }

    /** Starts a refresh if one is due. Completes when the addresses are usable or {@code nanosLeft} has passed. */
    synchronized CompletableFuture<Boolean> refreshIfDue(long nanosLeft) {
        long age = System.nanoTime() - refreshedAt;
        if (pendingRefresh.isDone()
                && !closed
                && age > (hasRecentFailure ? REFRESH_INTERVAL_AFTER_FAILURE : REFRESH_INTERVAL)) {
            pendingRefresh = CompletableFuture.runAsync(this::refresh, Threads.POOL);
        }
        if (pendingRefresh.isDone() || !all.isEmpty() && age < STALE_AGE) {
            return completedFuture(true);
        }
        long waitNanos = all.isEmpty() ? nanosLeft : Math.min(nanosLeft, STALE_WAIT);
        return pendingRefresh.handle((nothing, error) -> true).completeOnTimeout(true, waitNanos, NANOSECONDS);
    }

    private void refresh() {
        hasRecentFailure = false;
        Tls currentTls = readTls();
        var resolved = new LinkedHashMap<InetSocketAddress, HostPort>();
        for (HostPort hostPort : endpoints.hostPorts()) {
            addresses(hostPort).forEach(address -> resolved.putIfAbsent(address, hostPort));
        }
        replaceNodes(resolved, currentTls);
    }

    private Tls readTls() {
        Tls previous = tls;
        try {
            return previous == null ? null : endpoints.credentials().tls(previous);
        } catch (InvalidException partiallyRotated) {
            // The previous credentials remain valid for a while.
            hasRecentFailure = true;
            return previous;
        }
    }

    /**
     * Reads the credentials again and replaces all connections, unless the credentials are unchanged and an earlier
     * denial has done that recently. Returns false if the client has no credentials.
     */
    synchronized boolean recoverFromDenial() {
        Tls currentTls = readTls();
        if (currentTls != null && (currentTls != tls || System.nanoTime() - deniedAt >= REFRESH_INTERVAL)) {
            deniedAt = System.nanoTime();
            List<Node> old = all;
            all = old.stream()
                    .map(node -> new Node(node.hostPort, node.address, currentTls))
                    .toList();
            tls = currentTls;
            old.forEach(Node::close);
        }
        return currentTls != null;
    }

    List<InetSocketAddress> resolve(HostPort hostPort) throws UnknownHostException {
        return Stream.of(resolver.addresses(hostPort.host()))
                .map(address -> new InetSocketAddress(address, hostPort.port()))
                .toList();
    }

    /** Resolves a host name. Keeps its previous addresses if the lookup fails. */
    private Stream<InetSocketAddress> addresses(HostPort hostPort) {
        try {
            return resolve(hostPort).stream();
        } catch (UnknownHostException error) {
            problem = "cannot resolve " + error.getMessage();
            hasRecentFailure = true;
            return all.stream().filter(node -> node.hostPort.equals(hostPort)).map(node -> node.address);
        }
    }

    private synchronized void replaceNodes(Map<InetSocketAddress, HostPort> resolved, Tls currentTls) {
        refreshedAt = System.nanoTime();
        if (closed) {
            return;
        }
        var old = new HashMap<InetSocketAddress, Node>();
        all.forEach(node -> old.put(node.address, node));
        try {
            all = resolved.keySet().stream()
                    .map(address -> currentTls == tls && old.containsKey(address)
                            ? old.remove(address)
                            : new Node(resolved.get(address), address, currentTls))
                    .toList();
        } catch (RuntimeException | LinkageError error) {
            // For example, incompatible versions of the gRPC modules. An exception in this thread would be lost.
            problem = "cannot create a channel: " + error;
            return;
        }
        tls = currentTls;
        old.values().forEach(Node::close);
    }

    /**
     * Returns the best node for an attempt, or null if no node is known. Nodes that this request has already tried,
     * that are disconnected or that are ejected come last. Ties go to the node with the fewest requests in flight, then
     * round-robin. The {@code fallbacks} compete with the endpoints.
     */
    Node choose(Map<Node, Integer> attemptsByNode, List<Node> fallbacks) {
        long now = System.nanoTime();
        List<Node> nodes = fallbacks.isEmpty()
                ? all
                : Stream.concat(all.stream(), fallbacks.stream()).toList();
        Node best = best(nodes, attemptsByNode, roundRobin.incrementAndGet(), now);
        if (best != null) {
            best.onChosen(now);
            attemptsByNode.merge(best, 1, Integer::sum);
        }
        return best;
    }

    /** Like {@link #choose}, for a request whose result does not affect the node's health. */
    Node chooseForBackground() {
        return best(all, Map.of(), ThreadLocalRandom.current().nextInt(), System.nanoTime());
    }

    private static Node best(List<Node> nodes, Map<Node, Integer> attemptsByNode, long first, long now) {
        Node best = null;
        long bestRank = Long.MAX_VALUE;
        for (int i = 0; i < nodes.size(); i++) {
            Node node = nodes.get(Math.floorMod(first + i, nodes.size()));
            long rank = (node.rank(now) + 2L * attemptsByNode.getOrDefault(node, 0) << 32) + node.inFlight.get();
            if (rank < bestRank) {
                best = node;
                bestRank = rank;
            }
        }
        return best;
    }

    /** Returns the current TLS context, or null for plaintext. */
    Tls tls() {
        return tls;
    }

    List<Node> all() {
        return all;
    }

    /** Returns the reason why {@link #choose} returned null. */
    synchronized Failure noNodeFailure() {
        return closed ? Failure.CLOSED : Failure.local(Code.UNAVAILABLE, problem);
    }

    /**
     * Updates a node's health after a failed attempt.
     *
     * <p>A NAT gateway drops all idle connections together, and trying them in turn would outlast the call. So if a
     * channel that used to work times out, or fails a retry, all channels without a response since {@code startedAt}
     * are replaced.
     */
    void recordFailure(Node node, Failure failure, long startedAt, boolean isRetry) {
        if (failure.isUnresponsive()) {
            boolean isTimeout = failure.code() == Code.DEADLINE_EXCEEDED;
            if ((isTimeout || isRetry) && node.reconnectIfSilent(startedAt)) {
                reconnectSilent(startedAt);
            }
            node.markUnhealthy(startedAt, isTimeout);
            // The node's address or certificate may have changed.
            hasRecentFailure = true;
        } else if (!failure.isForeignCluster()) {
            node.markHealthy();
        }
    }

    /** Records that a node belongs to another cluster. */
    void recordForeign(Node node) {
        node.markForeign();
        hasRecentFailure = true;
    }

    /** Replaces the channels that used to work, but have delivered no response after {@code since}. */
    void reconnectSilent(long since) {
        all.forEach(node -> node.reconnectIfSilent(since));
    }

    void close() {
        List<Node> nodes;
        synchronized (this) {
            closed = true;
            nodes = all;
            all = List.of();
        }
        nodes.forEach(Node::close);
    }
}
