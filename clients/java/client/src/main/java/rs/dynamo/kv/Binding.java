package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.Channel;
import io.grpc.Context;
import io.grpc.Metadata;
import java.net.InetSocketAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;
import rs.dynamo.kv.Endpoints.HostPort;
import rs.dynamo.kv.internal.Kv;

/** Decides which cluster the client uses, as specified in clients/conformance/clusters.md. Thread-safe. */
final class Binding {
    /** The header with which a node of another cluster rejects a call. */
    static final Metadata.Key<String> HEADER = Metadata.Key.of("dynamo-cluster", Metadata.ASCII_STRING_MARSHALLER);

    /** The interval at which a client with a ring checks an endpoint. */
    private static final long CHECK_INTERVAL = SECONDS.toNanos(2);
    /** If the last check is older, requests avoid the members until the next one has ended. */
    private static final long CHECK_VALIDITY = SECONDS.toNanos(5);
    /** The pause after a survey, and after a failure to learn the cluster. */
    private static final long SURVEY_PAUSE = SECONDS.toNanos(1);
    /** The minimum number of connections that a move is based on. A load balancer may send each to another node. */
    private static final int SURVEY_CONNECTIONS = 8;
    /** The time for connecting that a check or an identification gets in addition to the attempt timeout. */
    private static final long CONNECT_TIMEOUT = SECONDS.toNanos(2);

    private final Cluster cluster;
    private final AtomicReference<String> id = new AtomicReference<>("");
    /** The members in the last identification of each cluster. */
    private final Map<String, List<Kv.RingMember>> members = new ConcurrentHashMap<>();
    /** True if an endpoint has led to another cluster since the last survey ended. */
    private volatile boolean isInDoubt;
    /** True if the last survey was inconclusive, although an endpoint led to another cluster. */
    private volatile boolean isUndecided;
    /** True if no check has been conclusive since an idle period. */
    private volatile boolean hasExpired;

    private volatile long startedAt;
    private String lastWarning = "";
    private boolean isRunning;
    private long checkedAt = System.nanoTime();
    private long pausedUntil = checkedAt;
    /** The timeout of each request of the check in progress. */
    private long timeoutNanos;

    Binding(Cluster cluster) {
        this.cluster = cluster;
    }

    /** Returns the cluster's UUID, or an empty string until a node has reported it. */
    String id() {
        return id.get();
    }

    /** Returns false after an idle period, except for a call's last attempt while the endpoints are silent. */
    boolean canUseMembers(long remainingNanos, long attemptNanos) {
        if (!hasExpired) {
            return true;
        }
        boolean isSilent = !isInDoubt && !isUndecided && System.nanoTime() - startedAt >= attemptNanos / 2;
        return isSilent && remainingNanos - attemptNanos <= attemptNanos / 2;
    }

    /** Returns false after an idle period if an endpoint has led to another cluster. */
    boolean canWatchAtMembers() {
        return !hasExpired || !isInDoubt && !isUndecided;
    }

    /** Sets the client's first cluster. Returns true if the client uses the cluster {@code reported}. */
    boolean bind(String reported) {
        return id.updateAndGet(known -> known.isEmpty() ? reported : known).equals(reported);
    }

    /** Prepares a survey if an endpoint's failure, which may be null, comes from another cluster. */
    void onResult(Node endpoint, Failure failure) {
        if (failure != null && failure.isForeignCluster()) {
            cluster.nodes.recordForeign(endpoint);
            isInDoubt = true;
        }
    }

    /** Starts the background work that is due. */
    synchronized void onAttempt(long attemptTimeoutNanos) {
        long now = System.nanoTime();
        RingMap ring = cluster.router.ring();
        boolean isUrgent = (id().isEmpty() || isInDoubt) && now - pausedUntil >= 0;
        if (isRunning || !isUrgent && (ring == null || now - checkedAt < CHECK_INTERVAL)) {
            return;
        }
        isRunning = true;
        startedAt = now;
        hasExpired = ring != null && (hasExpired || now - checkedAt > CHECK_VALIDITY);
        timeoutNanos = CONNECT_TIMEOUT + attemptTimeoutNanos;
        // An exception, such as that of an unusable token, also affects the request, which reports it.
        CompletableFuture.supplyAsync(() -> run(ring), Threads.POOL)
                .exceptionally(error -> SURVEY_PAUSE)
                .thenAccept(this::onFinished);
    }

    private synchronized void onFinished(long pause) {
        isRunning = false;
        hasExpired = hasExpired && isUndecided;
        checkedAt = System.nanoTime();
        pausedUntil = checkedAt + pause;
    }

    /** Learns, checks or changes the cluster, and returns the pause that follows. Blocks. The ring may be null. */
    private long run(RingMap ring) {
        if (id().isEmpty()) {
            for (Node node : cluster.nodes.all()) {
                bind(identify(node.channel(), cluster.unboundHeaders(Trace.NONE))
                        .join());
                if (!id().isEmpty()) {
                    return 0;
                }
            }
            return SURVEY_PAUSE;
        }
        if (!isInDoubt && (ring == null || !needsSurvey(ring))) {
            isUndecided = false;
            return 0;
        }
        String next = survey(ring);
        if (!next.isEmpty() && !next.equals(id())) {
            Log.warn("the client follows its endpoints to another cluster, from " + id() + " to " + next);
            cluster.router.dropRing(() -> id.set(next));
            cluster.policyVersions.clear();
            lastWarning = "";
        }
        isUndecided = next.isEmpty() && isInDoubt;
        isInDoubt = false;
        return SURVEY_PAUSE;
    }

    /** Checks one endpoint. */
    private boolean needsSurvey(RingMap ring) {
        Node endpoint = cluster.nodes.chooseForBackground();
        if (endpoint == null) {
            return false;
        }
        var result = getRing(endpoint.channel(), ring.epoch(), cluster.headers(Trace.NONE));
        Failure failure = result.join().failure();
        onResult(endpoint, failure);
        return isInDoubt || failure != null && hasExpired;
    }

    /** Returns the cluster that the client must use, or an empty string if the survey is inconclusive. */
    private String survey(RingMap ring) {
        List<Node> endpoints = cluster.nodes.all();
        var reports = new ArrayList<CompletableFuture<String>>();
        Runnable identifyEndpoints =
                () -> endpoints.forEach(node -> reports.add(identify(node.hostPort, node.address)));
        identifyEndpoints.run();
        var clusters = new ArrayList<>(joinAll(reports));
        clusters.removeIf(String::isEmpty);
        if (clusters.isEmpty()) {
            return "";
        }
        if (clusters.contains(id())) {
            return id();
        }
        String other = clusters.get(0);
        isInDoubt = true;
        while (reports.size() < SURVEY_CONNECTIONS) {
            identifyEndpoints.run();
        }
        var addresses = identifyMembers(ring == null ? members.getOrDefault(id(), List.of()) : ring.members());
        if (joinAll(reports).contains(id())) {
            return id();
        }
        if (addresses.containsKey(id()) && addresses.containsKey(other)) {
            String remedy = "if the switch is deliberate, stop the former cluster or restart the client";
            warnOfStay(other, "the other cluster reuses the member address " + addresses.get(other) + "; " + remedy);
            return id();
        }
        String next = agreedCluster(id(), joinAll(reports));
        if (next.isEmpty()) {
            warnOfStay(other, "most endpoints do not respond, or they lead to different clusters");
        }
        return next;
    }

    private void warnOfStay(String other, String reason) {
        if (!reason.equals(lastWarning)) {
            lastWarning = reason;
            Log.warn("the client does not follow its endpoints from " + id() + " to " + other + ": " + reason);
        }
    }

    /** Returns the cluster other than {@code own} that all responding endpoints report, if at least half respond. */
    private static String agreedCluster(String own, List<String> reports) {
        var clusters = reports.stream().filter(report -> !report.isEmpty()).toList();
        boolean isAgreed = clusters.stream().distinct().count() == 1 && 2 * clusters.size() >= reports.size();
        return isAgreed && !clusters.contains(own) ? clusters.get(0) : "";
    }

    private static List<String> joinAll(List<CompletableFuture<String>> reports) {
        return reports.stream().map(CompletableFuture::join).toList();
    }

    /** Returns the first member address that leads to each cluster. */
    private Map<String, String> identifyMembers(List<Kv.RingMember> targets) {
        var reports = new LinkedHashMap<CompletableFuture<String>, String>();
        for (var member : targets) {
            try {
                var hostPort = Endpoints.parse(member.getClientAddress());
                for (var address : cluster.nodes.resolve(hostPort)) {
                    reports.put(identify(hostPort, address), member.getClientAddress());
                }
            } catch (UnknownHostException | InvalidException | IllegalArgumentException unusable) {
                // The member counts as unresponsive.
            }
        }
        var addresses = new HashMap<String, String>();
        reports.forEach((report, address) -> addresses.putIfAbsent(report.join(), address));
        return addresses;
    }

    /** Returns the cluster that a new connection to the address leads to. */
    private CompletableFuture<String> identify(HostPort hostPort, InetSocketAddress address) {
        var headers = cluster.unboundHeaders(Trace.NONE);
        var channel =
                Node.channelBuilder(hostPort, address, cluster.nodes.tls()).build();
        return identify(channel, headers).whenComplete((report, error) -> channel.shutdownNow());
    }

    /** Returns the cluster of the channel's node, or an empty string after a failure. */
    private CompletableFuture<String> identify(Channel channel, Metadata headers) {
        return getRing(channel, 0, headers).thenApply(result -> {
            if (result.failure() != null) {
                return "";
            }
            var ring = result.replies().get(0).getRing();
            String reported = RingMap.clusterOf(ring);
            members.put(reported, ring.getMembersList());
            return reported;
        });
    }

    private CompletableFuture<AttemptResult<Kv.GetRingResponse>> getRing(
            Channel channel, long epoch, Metadata headers) {
        var request = Kv.GetRingRequest.newBuilder().setKnownEpoch(epoch).build();
        return Calls.exchange(
                channel, "", new Calls.Request<>(Methods.GET_RING, request, headers, timeoutNanos, Context.ROOT));
    }
}
