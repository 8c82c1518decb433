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
import rs.dynamo.kv.Endpoints.Place;

/** The nodes that a client knows, and which of them is asked next. */
final class Nodes {
    /** Names and credentials are looked at again at the first use after this time; sooner after a failure. */
    private static final long LOOK_EVERY = SECONDS.toNanos(10);

    private static final long LOOK_SOONER = SECONDS.toNanos(1);
    /** After the first of these times without use, addresses are so old that a call waits the second for new ones. */
    private static final long OLD = SECONDS.toNanos(60);

    private static final long OLD_WAIT = MILLISECONDS.toNanos(200);

    interface Resolver {
        InetAddress[] addresses(String host) throws UnknownHostException;
    }

    private final Endpoints endpoints;
    private final Resolver resolver;
    /** So that many clients do not begin at the same node. */
    private final AtomicLong turn = new AtomicLong(ThreadLocalRandom.current().nextInt(1 << 16));

    private volatile List<Node> all = List.of();
    private volatile String problem = "no node's address is known yet";
    private volatile boolean doubted;
    private volatile Tls tls;
    private CompletableFuture<Void> looking = completedFuture(null);
    private long looked = System.nanoTime() - OLD;
    private boolean closed;

    Nodes(Endpoints endpoints, Resolver resolver) {
        this.endpoints = endpoints;
        this.resolver = resolver;
        tls = endpoints.credentials() == null ? null : endpoints.credentials().tls(null);
    }

    /** Completes once one node is connected, or all have failed to. */
    CompletableFuture<Void> connected() {
        var done = new CompletableFuture<Void>();
        known(OLD)
                .thenRunAsync(
                        () -> {
                            var tries = all.stream()
                                    .map(node -> node.connected().thenAccept(connected -> {
                                        if (connected) {
                                            done.complete(null);
                                        }
                                    }));
                            CompletableFuture.allOf(tries.toArray(CompletableFuture<?>[]::new))
                                    .thenRun(() -> done.complete(null));
                        },
                        Threads.POOL);
        return done;
    }

    /** Looks names up if it is time to. Completes when there is no reason to wait any longer, or no time. */
    synchronized CompletableFuture<Boolean> known(long nanosLeft) {
        long age = System.nanoTime() - looked;
        if (looking.isDone() && !closed && age > (doubted ? LOOK_SOONER : LOOK_EVERY)) {
            looking = CompletableFuture.runAsync(this::look, Threads.POOL);
        }
        if (looking.isDone() || !all.isEmpty() && age < OLD) {
            return completedFuture(true);
        }
        long patience = all.isEmpty() ? nanosLeft : Math.min(nanosLeft, OLD_WAIT);
        return looking.handle((nothing, error) -> true).completeOnTimeout(true, patience, NANOSECONDS);
    }

    private void look() {
        doubted = false;
        Tls now = tls;
        try {
            now = tls == null ? null : endpoints.credentials().tls(tls);
        } catch (InvalidException halfExchanged) {
            // The old files are good for a while.
            doubted = true;
        }
        var found = new LinkedHashMap<InetSocketAddress, Place>();
        for (Place place : endpoints.places()) {
            addresses(place).forEach(address -> found.putIfAbsent(address, place));
        }
        adopt(found, now);
    }

    /** Those of a name that cannot be looked up now stay. */
    private Stream<InetSocketAddress> addresses(Place place) {
        try {
            return Stream.of(resolver.addresses(place.host())).map(one -> new InetSocketAddress(one, place.port()));
        } catch (UnknownHostException error) {
            problem = "cannot find " + error.getMessage();
            doubted = true;
            return all.stream().filter(node -> node.place.equals(place)).map(node -> node.address);
        }
    }

    private synchronized void adopt(Map<InetSocketAddress, Place> found, Tls now) {
        looked = System.nanoTime();
        if (closed) {
            return;
        }
        var old = new HashMap<InetSocketAddress, Node>();
        all.forEach(node -> old.put(node.address, node));
        try {
            all = found.keySet().stream()
                    .map(one ->
                            now == tls && old.containsKey(one) ? old.remove(one) : new Node(found.get(one), one, now))
                    .toList();
        } catch (RuntimeException | LinkageError error) {
            // Such as releases of gRPC's parts that do not go together. Nobody would hear of it in this thread.
            problem = "cannot make a channel: " + error;
            return;
        }
        tls = now;
        old.values().forEach(Node::close);
    }

    /**
     * The best node for an attempt, or null if none is known. One that was {@code asked} during this request, is not
     * connected or is put aside comes after the others. Of equal ones the least busy is taken, and else each in turn.
     */
    Node choose(Map<Node, Integer> asked) {
        List<Node> nodes = all;
        long now = System.nanoTime();
        long first = turn.incrementAndGet();
        Node best = null;
        long least = Long.MAX_VALUE;
        for (int i = 0; i < nodes.size(); i++) {
            Node node = nodes.get(Math.floorMod(first + i, nodes.size()));
            long rank = (node.rank(now) + 2L * asked.getOrDefault(node, 0) << 32) + node.busy.get();
            if (rank < least) {
                best = node;
                least = rank;
            }
        }
        if (best != null) {
            best.chosen(now);
            asked.merge(best, 1, Integer::sum);
        }
        return best;
    }

    List<Node> all() {
        return all;
    }

    /** Why {@link #choose} has no node. */
    synchronized Failure whyNone() {
        return closed ? Failure.CLOSED : Failure.local(Code.UNAVAILABLE, problem);
    }

    /** Takes note of what a failure says of a node. */
    void judge(Node node, Failure failure, long began) {
        if (failure.isUnanswered()) {
            node.putAside(began, failure.code() == Code.DEADLINE_EXCEEDED);
            // It may have another address now, or another certificate.
            doubted = true;
        } else {
            node.answered();
        }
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
