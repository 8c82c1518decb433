package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.ByteString;
import io.grpc.Context;
import io.grpc.netty.shaded.io.netty.channel.EventLoop;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Predicate;
import rs.dynamo.kv.Cluster.Identity;
import rs.dynamo.kv.internal.Kv;

/**
 * Keeps the ring and its members up to date, as specified in clients/conformance/routing.md. All background work is
 * started by requests, so an idle client sends nothing. Thread-safe; the hedging state is confined to {@link #loop}.
 */
final class Router {
    private static final long REFRESH_INTERVAL = SECONDS.toNanos(30);
    private static final long REFRESH_INTERVAL_WHILE_SUSPECT = SECONDS.toNanos(1);
    private static final long CREDENTIALS_INTERVAL = SECONDS.toNanos(1);
    private static final Kv.GetRingRequest RING_REQUEST =
            Kv.GetRingRequest.newBuilder().setWithPrimaries(true).build();

    /** A ring, and its members in the same order. */
    private record Table(RingMap ring, List<Member> members) {}

    final Cluster cluster;
    final RoutingOptions options;
    /** Null if routing is off. */
    final EventLoop loop;

    final HedgeDelay getDelay = new HedgeDelay();
    final HedgeDelay otherDelay = new HedgeDelay();
    final HedgeBudget budget = new HedgeBudget();

    private final AtomicBoolean isFetching = new AtomicBoolean();
    private final AtomicBoolean hasWarnedOfMembers = new AtomicBoolean();
    private final AtomicBoolean hasWarnedOfZone = new AtomicBoolean();
    /** The last credentials read, which are the same object until they change. Null while they are unreadable. */
    private volatile Identity identity;
    /** Null while the client has no ring. Written only on the event loop. */
    private volatile Table table;

    private volatile long fetchedAt = System.nanoTime() - REFRESH_INTERVAL;
    private volatile long credentialsCheckedAt = System.nanoTime();
    private volatile boolean isSuspect;
    private volatile boolean isClosed;
    /** Whether a request has ever found a ready member. */
    private volatile boolean hasReachedMember;
    /** Whether the last request for the ring failed at an endpoint. */
    private volatile boolean hasRingEndpointFailed;
    /** The position in the ring of the preferred fallback node. It spreads the clients over the members. */
    private final int fallbackOffset = ThreadLocalRandom.current().nextInt(1 << 16);

    Router(Cluster cluster, RoutingOptions options) {
        this.cluster = cluster;
        this.options = options;
        loop = options.isRouting() ? EventLoops.next() : null;
    }

    /**
     * Returns the primaries for a request in order of preference, or none without a ring. Starts the background work
     * that is due, which is limited to {@code timeoutNanos}.
     */
    List<Member> route(String bucket, SingleKey<?> request, long timeoutNanos) {
        if (!options.isRouting() || isClosed) {
            return List.of();
        }
        long now = System.nanoTime();
        fetchIfDue(now, timeoutNanos);
        var primaries = primaries(bucket, request.key(), request.needsFirstPrimary() ? "" : options.zone());
        openStreams(primaries, timeoutNanos);
        if (!primaries.isEmpty()) {
            checkCredentialsIfDue(now);
        }
        return primaries;
    }

    /**
     * Returns the ready members that compete with the endpoints for a request that is not a single-key request. There
     * are none while an endpoint is neither tried nor ejected. In the background, refreshes the ring if that is due, and
     * opens streams if no ready member is left.
     */
    List<Node> fallbackNodes(Map<Node, Integer> attemptsByNode, long timeoutNanos) {
        if (!options.isRouting() || isClosed) {
            return List.of();
        }
        long now = System.nanoTime();
        fetchIfDue(now, timeoutNanos);
        Predicate<Node> isUsable = node -> !attemptsByNode.containsKey(node) && !node.isEjected(now);
        if (cluster.nodes.all().stream().anyMatch(isUsable)) {
            return List.of();
        }
        checkCredentialsIfDue(now);
        List<Node> nodes = memberNodes(fallbackOffset, isUsable);
        if (nodes.stream().noneMatch(isUsable)) {
            var key = ByteString.copyFromUtf8(
                    Long.toString(ThreadLocalRandom.current().nextLong()));
            openStreams(primaries("", key, ""), timeoutNanos);
        }
        return nodes;
    }

    /** Returns the nodes of the ready members from an offset in the ring, up to the first that is accepted. */
    private List<Node> memberNodes(int offset, Predicate<Node> isLast) {
        var members = members();
        var nodes = new ArrayList<Node>();
        for (int i = 0; i < members.size(); i++) {
            Node node = members.get((offset + i) % members.size()).fallbackNode();
            if (node != null) {
                nodes.add(node);
                if (isLast.test(node)) {
                    break;
                }
            }
        }
        return nodes;
    }

    private void openStreams(List<Member> primaries, long timeoutNanos) {
        for (Member primary : primaries) {
            primary.openIfDue(timeoutNanos);
            if (!hasReachedMember && primary.isReady()) {
                hasReachedMember = true;
            } else if (hasReachedMember && primary.isFailing()) {
                markSuspect();
            }
        }
    }

    private void checkCredentialsIfDue(long now) {
        if (cluster.hasCredentials() && now - credentialsCheckedAt >= CREDENTIALS_INTERVAL) {
            checkCredentials();
        }
    }

    /** Returns the key's primaries, starting with those in {@code zone}. Has no side effects. */
    List<Member> primaries(String bucket, ByteString key, String zone) {
        Table known = table;
        if (known == null) {
            return List.of();
        }
        int[] indexes = known.ring().primaries(bucket, key, zone);
        var primaries = new ArrayList<Member>(indexes.length);
        for (int index : indexes) {
            primaries.add(known.members().get(index));
        }
        return primaries;
    }

    /** Returns the ring, or null. */
    RingMap ring() {
        Table known = table;
        return known == null ? null : known.ring();
    }

    ClientStatus status() {
        var members = members();
        return new ClientStatus(
                cluster.binding.id(),
                options.zone(),
                members.stream().map(member -> member.id).toList(),
                members.stream()
                        .filter(Member::isReady)
                        .map(member -> member.id)
                        .toList());
    }

    /** Discards the ring and runs {@code changeCluster}. No ring is adopted in between. Blocks. */
    void dropRing(Runnable changeCluster) {
        Runnable drop = () -> {
            replaceRing(null);
            changeCluster.run();
            markSuspect();
        };
        CompletableFuture.runAsync(drop, options.isRouting() ? loop : Threads.POOL)
                .join();
    }

    /** Records the ring epoch of a response. */
    void onEpoch(long epoch) {
        Table known = table;
        if (known != null && epoch > known.ring().epoch()) {
            markSuspect();
        }
    }

    /** Shortens the time until the ring is requested again. */
    void markSuspect() {
        isSuspect = true;
    }

    /**
     * Replaces the streams and the endpoints' channels that have delivered nothing after {@code since}, because a NAT
     * gateway may have forgotten them all. Confined to {@link #loop}.
     */
    void replaceSilent(long since) {
        members().forEach(member -> member.retireIfSilent(since));
        cluster.nodes.reconnectSilent(since);
    }

    /** Half-closes all streams. */
    void close() {
        isClosed = true;
        if (options.isRouting()) {
            loop.execute(() -> replaceRing(null));
        }
    }

    private void fetchIfDue(long now, long timeoutNanos) {
        boolean isDue = now - fetchedAt >= (isSuspect ? REFRESH_INTERVAL_WHILE_SUSPECT : REFRESH_INTERVAL);
        if (isDue && isFetching.compareAndSet(false, true)) {
            fetchedAt = System.nanoTime();
            isSuspect = false;
            Threads.POOL.execute(() -> fetch(timeoutNanos));
        }
    }

    private void fetch(long timeoutNanos) {
        try {
            List<Node> members = hasRingEndpointFailed
                    ? memberNodes(ThreadLocalRandom.current().nextInt(1 << 16), node -> true)
                    : List.of();
            Node source = members.isEmpty() ? cluster.nodes.chooseForBackground() : members.get(0);
            if (source != null) {
                var headers = cluster.headers(Trace.NONE);
                var request = new Calls.Request<>(Methods.GET_RING, RING_REQUEST, headers, timeoutNanos, Context.ROOT);
                source.exchange(request)
                        .whenCompleteAsync(
                                (result, error) -> {
                                    hasRingEndpointFailed = result.failure() != null && members.isEmpty();
                                    cluster.binding.onResult(source, result.failure());
                                },
                                Threads.POOL)
                        .thenAcceptAsync(this::onFetched, loop);
                return;
            }
        } catch (InvalidException unusableToken) {
            // The request that started the fetch reports this error.
        }
        markSuspect();
        isFetching.set(false);
    }

    private void onFetched(AttemptResult<Kv.GetRingResponse> result) {
        if (result.failure() != null && result.failure().isRetryable()) {
            markSuspect();
        } else if (result.failure() != null || isClosed) {
            replaceRing(null);
        } else {
            RingMap ring = RingMap.of(result.replies().get(0)).orElse(null);
            if (ring != null && !cluster.binding.bind(ring.clusterUuid())) {
                markSuspect();
            } else if (ring == null || table == null || !ring.isOlderThan(table.ring())) {
                replaceRing(ring);
            }
        }
        isFetching.set(false);
    }

    /** Adopts a ring, which may be null, and closes the members that are not in it. */
    private void replaceRing(RingMap ring) {
        var leaving = new ArrayList<>(members());
        var members = new ArrayList<Member>();
        for (var entry : ring == null ? List.<Kv.RingMember>of() : ring.members()) {
            Member member = leaving.stream()
                    .filter(known -> known.tryAdopt(ring, entry))
                    .findFirst()
                    .orElseGet(() -> new Member(this, ring, entry));
            leaving.remove(member);
            members.add(member);
        }
        table = ring == null ? null : new Table(ring, members);
        leaving.forEach(Member::close);
        String zone = options.zone();
        if (ring != null
                && !zone.isEmpty()
                && ring.members().stream().noneMatch(member -> member.getZone().equals(zone))) {
            warnOnce(hasWarnedOfZone, "no member is in the client's zone \"" + zone + "\"; check DYNAMO_ZONE");
        }
    }

    void warnUnreachable(String member, String address) {
        warnOnce(
                hasWarnedOfMembers,
                "cannot connect to member " + member + " at " + address
                        + ", so its requests go to other members or the endpoints; "
                        + "set DYNAMO_ROUTING=off if the members are not reachable from this network");
    }

    private static void warnOnce(AtomicBoolean hasWarned, String message) {
        if (hasWarned.compareAndSet(false, true)) {
            // The application's log handler must not block the event loop.
            Threads.POOL.execute(() -> Log.warn(message));
        }
    }

    Identity identity() {
        return identity;
    }

    /** Reads the credentials. Throws an {@link InvalidException} if the token is unusable. */
    synchronized Identity reloadIdentity() {
        Identity latest = cluster.identity();
        if (!latest.equals(identity)) {
            identity = latest;
        }
        return identity;
    }

    /** Reads the credentials, replaces the streams that have others, and returns the new {@link #identity}. */
    synchronized Identity checkCredentials() {
        try {
            reloadIdentity();
        } catch (InvalidException unusableToken) {
            // Requests go to the endpoints, and report the error there.
            identity = null;
        }
        credentialsCheckedAt = System.nanoTime();
        loop.execute(() -> members().forEach(Member::onCredentials));
        return identity;
    }

    private List<Member> members() {
        Table known = table;
        return known == null ? List.of() : known.members();
    }
}
