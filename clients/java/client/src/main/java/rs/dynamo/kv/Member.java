package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.UnknownHostException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import rs.dynamo.kv.Cluster.Identity;
import rs.dynamo.kv.Endpoints.HostPort;
import rs.dynamo.kv.internal.Kv;

/**
 * A node of the ring: opens its stream, performs the handshake, and pauses after failures. Confined to the router's
 * event loop, except where noted.
 */
final class Member implements Route.Candidate, MemberStream.Owner {
    private static final int HANDSHAKES_BEFORE_WARNING = 3;
    private static final long PAUSE_MIN = MILLISECONDS.toNanos(250);
    private static final long PAUSE_MAX = SECONDS.toNanos(8);
    /** The time for the DNS lookup of a member that has an IP address. Each failed handshake in a row adds as much. */
    private static final long LOOKUP_TIMEOUT = SECONDS.toNanos(1);

    private final Router router;
    final String id;
    private final String address;
    private final Location location;
    /** True while the member has a stream or is opening one. */
    private final AtomicBoolean isInUse = new AtomicBoolean();

    private volatile RingMap ring;
    private volatile long pausedUntil = System.nanoTime();
    /** The current stream if its handshake has succeeded, or else null. */
    private volatile MemberStream ready;

    private MemberStream current;
    /** The IP address of the latest connection, or an empty string if that connection used the name. */
    private volatile String currentIp = "";

    private volatile Identity identity;
    private long handshakeTimeoutNanos;
    private volatile int failedHandshakes;
    private boolean isClosed;
    /** Connects to the address of the latest stream. */
    private volatile Supplier<Node> nodeFactory;
    /** See {@link #fallbackNode()}. Guarded by this object's lock. */
    private Node fallbackNode;

    Member(Router router, RingMap ring, Kv.RingMember member) {
        this.router = router;
        this.ring = ring;
        id = member.getMemberId();
        address = member.getClientAddress();
        location = new Location(member.getIpAddress());
    }

    /** Moves to a new ring if {@code member} is the same node at the same address. Returns true in that case. */
    boolean tryAdopt(RingMap next, Kv.RingMember member) {
        boolean isSame = next.clusterId().equals(ring.clusterId())
                && member.getMemberId().equals(id)
                && member.getClientAddress().equals(address);
        if (isSame) {
            ring = next;
            if (location.update(member.getIpAddress()) && isFailing()) {
                failedHandshakes = 0;
                pausedUntil = System.nanoTime();
            }
        }
        return isSame;
    }

    /** Returns the stream that can take requests, or null. Thread-safe, like the two predicates. */
    MemberStream stream() {
        return ready;
    }

    @Override
    public boolean isReady() {
        // The event loop may not have replaced a stream with outdated credentials yet.
        return ready != null && identity == router.identity();
    }

    @Override
    public boolean isOverdue() {
        MemberStream stream = ready;
        return stream != null && stream.isOverdue();
    }

    /** Returns a second connection to the stream's address, or null if the member is not ready. Thread-safe. */
    synchronized Node fallbackNode() {
        if (!isReady()) {
            return null;
        }
        if (fallbackNode == null) {
            fallbackNode = nodeFactory.get();
        }
        return fallbackNode;
    }

    /** Returns true after a failed handshake, until one succeeds. Thread-safe. */
    boolean isFailing() {
        return failedHandshakes > 0;
    }

    /** Adds the header with which a node of another cluster rejects the call. Thread-safe. */
    Metadata withClusterId(Metadata headers) {
        headers.discardAll(Binding.HEADER);
        headers.put(Binding.HEADER, ring.clusterUuid());
        return headers;
    }

    /** Opens a stream in the background, unless the member has one or is paused. Thread-safe. */
    void openIfDue(long timeoutNanos) {
        if (!isInUse.get() && System.nanoTime() - pausedUntil >= 0 && isInUse.compareAndSet(false, true)) {
            int failures = failedHandshakes;
            currentIp = location.nextIp();
            Threads.POOL.execute(() -> connect(timeoutNanos, failures));
        }
    }

    /** Replaces the stream if it was opened with other credentials. */
    void onCredentials() {
        if (ready != null && !isReady()) {
            reopen();
        }
    }

    /** Half-closes a ready stream that has delivered nothing after {@code since}. The next request opens another. */
    void retireIfSilent(long since) {
        if (ready != null && ready.isSilentSince(since)) {
            retire();
        }
    }

    /** Half-closes the stream, and opens no other. */
    void close() {
        isClosed = true;
        if (current != null) {
            detach().halfClose();
        }
    }

    /** Runs outside the event loop, because it resolves a name and reads files. */
    private void connect(long timeoutNanos, int failures) {
        try {
            Identity latest = router.reloadIdentity();
            var headers = withClusterId(router.cluster.headers(Trace.NONE, latest.token()));
            var hostPort = Endpoints.parse(address);
            var peer = resolve(hostPort, failures);
            nodeFactory = () -> new Node(hostPort, peer, latest.tls());
            var builder = Node.channelBuilder(hostPort, peer, latest.tls());
            var channel = EventLoops.bind(builder, router.loop).build();
            router.loop.execute(() -> start(channel, headers, latest, timeoutNanos));
        } catch (UnknownHostException | RuntimeException | LinkageError unusable) {
            // Requests go to the endpoints, and report the error if it affects them too.
            router.loop.execute(this::onHandshakeFailed);
        }
    }

    /** Returns the address for a handshake. Consecutive handshakes try the addresses of a name in turn. */
    private InetSocketAddress resolve(HostPort hostPort, int failures) throws UnknownHostException {
        if (!currentIp.isEmpty()) {
            return new InetSocketAddress(InetAddress.getByName(currentIp), hostPort.port());
        }
        var lookup = CompletableFuture.supplyAsync(
                () -> {
                    try {
                        return router.cluster.nodes.resolve(hostPort);
                    } catch (UnknownHostException error) {
                        throw new CompletionException(error);
                    }
                },
                Threads.POOL);
        if (location.hasIp()) {
            lookup.orTimeout(LOOKUP_TIMEOUT * (failures + 1), NANOSECONDS);
        }
        var addresses = lookup.join();
        return addresses.get(failures % addresses.size());
    }

    private void start(ManagedChannel channel, Metadata headers, Identity used, long timeoutNanos) {
        if (isClosed) {
            channel.shutdownNow();
            return;
        }
        var stream = new MemberStream(channel, address, router.loop, this);
        current = stream;
        identity = used;
        handshakeTimeoutNanos = timeoutNanos;
        router.loop.schedule(() -> abortUnlessReady(stream), timeoutNanos, NANOSECONDS);
        stream.start(headers);
    }

    /** Sends the handshake only now, because the node calibrates {@code sent_at_ms} with it. */
    @Override
    public void onConnected(MemberStream stream) {
        var request = Kv.Request.newBuilder()
                .setGetRing(Kv.GetRingRequest.newBuilder().setKnownEpoch(ring.epoch()));
        var timing = new MemberStream.Timing(System.nanoTime(), handshakeTimeoutNanos, false);
        stream.send(request, timing, Long.MAX_VALUE, new MemberStream.Receiver() {
            @Override
            public void onResponse(Kv.Response response) {
                var reply = response.getGetRing();
                if (stream == current
                        && reply.getMemberId().equals(id)
                        && reply.getClusterId().equals(ring.clusterId())) {
                    failedHandshakes = 0;
                    ready = stream;
                }
                abortUnlessReady(stream);
            }

            @Override
            public void onFailure(Failure failure) {
                abortUnlessReady(stream);
            }
        });
    }

    @Override
    public void onRejected(MemberStream stream) {
        if (stream == ready) {
            reopen();
        }
    }

    @Override
    public void onSilent(MemberStream stream, long since) {
        boolean isHandshake = stream == current && stream != ready;
        if (!isHandshake) {
            // Otherwise the router would retire this stream too, and the member would get no pause.
            onEnded(stream);
            router.replaceSilent(since);
        }
    }

    @Override
    public void onEnded(MemberStream stream) {
        if (stream == ready) {
            detach();
            router.markSuspect();
            pause(PAUSE_MIN);
        } else if (stream == current) {
            detach();
            onHandshakeFailed();
        }
    }

    private void abortUnlessReady(MemberStream stream) {
        if (stream == current && stream != ready) {
            stream.abort("the handshake failed");
        }
    }

    private void onHandshakeFailed() {
        location.onFailure(currentIp);
        if (!currentIp.isEmpty()) {
            pause(0);
            return;
        }
        if (++failedHandshakes == 1) {
            router.markSuspect();
        }
        if (failedHandshakes == HANDSHAKES_BEFORE_WARNING) {
            router.warnUnreachable(id, address);
        }
        pause(pauseNanos(failedHandshakes));
    }

    /** Returns the pause after a number of failed handshakes in a row. */
    static long pauseNanos(int failedHandshakes) {
        return (long) Math.min(PAUSE_MIN * Math.pow(2, failedHandshakes - 1), PAUSE_MAX);
    }

    private void pause(long nanos) {
        pausedUntil = System.nanoTime() + nanos;
        isInUse.set(false);
    }

    private void reopen() {
        retire();
        openIfDue(handshakeTimeoutNanos);
    }

    private void retire() {
        detach().halfClose();
        isInUse.set(false);
    }

    private synchronized MemberStream detach() {
        MemberStream stream = current;
        current = null;
        ready = null;
        if (fallbackNode != null) {
            fallbackNode.close();
            fallbackNode = null;
        }
        return stream;
    }
}
