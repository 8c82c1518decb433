package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.ConnectivityState;
import io.grpc.ManagedChannel;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.ChannelOption;
import java.net.InetSocketAddress;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import rs.dynamo.kv.Credentials.Tls;
import rs.dynamo.kv.Endpoints.HostPort;

/** The channel to one node, and the node's health as seen by this client. Times use {@link System#nanoTime}. */
final class Node {
    /** The time for which an unresponsive node is avoided. It doubles from the minimum to the maximum. */
    private static final long EJECTION_MIN = SECONDS.toNanos(1);

    private static final long EJECTION_MAX = SECONDS.toNanos(8);
    /** Consecutive timeouts after which the connection is replaced, because its peer may no longer exist. */
    private static final int TIMEOUTS_MAX = 2;
    /** The interval between connection attempts. gRPC's own backoff grows to two minutes. */
    private static final long RECONNECT_INTERVAL = MILLISECONDS.toNanos(200);

    /** The minimum interval between new connections to an endpoint that leads to another cluster. */
    private static final long FOREIGN_INTERVAL = MILLISECONDS.toNanos(250);

    private static final int CONNECT_TIMEOUT_MS = 2000;

    final HostPort hostPort;
    final InetSocketAddress address;
    /** The number of requests awaiting a response from this node. */
    final AtomicInteger inFlight = new AtomicInteger();

    private final Tls tls;
    private ManagedChannel channel;
    private long reconnectedAt = System.nanoTime();
    private long ejectedAt = reconnectedAt;
    private long ejectedUntil = reconnectedAt;
    /** The current ejection time, or 0 while the node is healthy. */
    private long ejectionNanos;

    private int consecutiveTimeouts;
    /** When the channel delivered its last response, or else was first seen connected. Valid if {@link #hasWorked}. */
    private long aliveAt;

    private boolean hasWorked;

    /** Uses plaintext if {@code tls} is null. */
    Node(HostPort hostPort, InetSocketAddress address, Tls tls) {
        this.hostPort = hostPort;
        this.address = address;
        this.tls = tls;
        channel = connect();
    }

    /** Returns the settings of every connection to a node. Uses plaintext if {@code tls} is null. */
    static NettyChannelBuilder channelBuilder(HostPort hostPort, InetSocketAddress address, Tls tls) {
        // Given an address, gRPC uses neither DNS nor a proxy. The certificate must match the host name that was
        // resolved, without the trailing dot of an absolute name or the zone of an IPv6 address.
        var name = new HostPort(hostPort.host().replaceFirst("\\.$|%.*", ""), hostPort.port());
        var builder = NettyChannelBuilder.forAddress(address)
                .overrideAuthority(name.toString())
                .withOption(ChannelOption.CONNECT_TIMEOUT_MILLIS, CONNECT_TIMEOUT_MS)
                .maxInboundMessageSize(Methods.REPLY_BYTES_MAX + (1 << 20))
                .disableRetry();
        return tls == null ? builder.usePlaintext() : builder.sslContext(tls.context());
    }

    private ManagedChannel connect() {
        // The listeners never block and never call application code.
        var newChannel = channelBuilder(hostPort, address, tls).directExecutor().build();
        newChannel.getState(true);
        return newChannel;
    }

    /** Completes when the first connection attempt has finished, with true if it succeeded. */
    synchronized CompletableFuture<Boolean> connected() {
        var state = channel.getState(false);
        if (state != ConnectivityState.IDLE && state != ConnectivityState.CONNECTING) {
            return CompletableFuture.completedFuture(state == ConnectivityState.READY);
        }
        var changed = new CompletableFuture<Void>();
        channel.notifyWhenStateChanged(state, () -> changed.complete(null));
        return changed.thenComposeAsync(nothing -> connected(), Threads.POOL);
    }

    <Q, R> CompletableFuture<AttemptResult<R>> exchange(Calls.Request<Q, R> request) {
        inFlight.incrementAndGet();
        return Calls.exchange(channel(), toString(), request)
                .whenComplete((result, error) -> inFlight.decrementAndGet());
    }

    synchronized ManagedChannel channel() {
        return channel;
    }

    /** Returns the node's rank; lower is preferred. Starts connecting if there is no connection. */
    synchronized int rank(long now) {
        var state = channel.getState(true);
        if (state == ConnectivityState.READY && !hasWorked) {
            hasWorked = true;
            aliveAt = now;
        }
        if (state == ConnectivityState.TRANSIENT_FAILURE && now - reconnectedAt > RECONNECT_INTERVAL) {
            reconnectedAt = now;
            channel.resetConnectBackoff();
        }
        int connection = switch (state) {
            case READY -> 0;
            case IDLE, CONNECTING -> 1;
            case TRANSIENT_FAILURE, SHUTDOWN -> 3;
        };
        return connection + (isEjected(now) ? 4 : 0);
    }

    synchronized boolean isEjected(long now) {
        return ejectionNanos > 0 && ejectedUntil - now > 0;
    }

    /** Lets a single request probe an ejected node. Other requests avoid the node until the probe's result. */
    synchronized void onChosen(long now) {
        if (ejectionNanos > 0 && now - ejectedUntil >= 0) {
            ejectedUntil = now + EJECTION_MIN;
        }
    }

    synchronized void markHealthy() {
        ejectionNanos = 0;
        consecutiveTimeouts = 0;
        hasWorked = true;
        aliveAt = System.nanoTime();
    }

    /**
     * Replaces the channel if it has worked before {@code since}, but has delivered no response after that time. Returns
     * true in that case.
     */
    synchronized boolean reconnectIfSilent(long since) {
        boolean isSilent = hasWorked && aliveAt - since <= 0;
        if (isSilent) {
            reconnect();
        }
        return isSilent;
    }

    /** Replaces the channel, unless the node is closed. Calls in progress continue. */
    private void reconnect() {
        if (!channel.isShutdown()) {
            channel.shutdown();
            channel = connect();
            hasWorked = false;
        }
    }

    /** Ejects the node after an attempt got no response. Concurrent failed attempts count once. */
    synchronized void markUnhealthy(long startedAt, boolean isTimeout) {
        if (startedAt - ejectedAt < 0) {
            return;
        }
        ejectionNanos = Math.clamp(2 * ejectionNanos, EJECTION_MIN, EJECTION_MAX);
        ejectedAt = System.nanoTime();
        ejectedUntil = ejectedAt + ejectionNanos;
        consecutiveTimeouts = isTimeout ? consecutiveTimeouts + 1 : 0;
        if (consecutiveTimeouts >= TIMEOUTS_MAX) {
            consecutiveTimeouts = 0;
            reconnect();
        }
    }

    /** Ejects a node of another cluster, and replaces its channel, which a load balancer may send elsewhere. */
    synchronized void markForeign() {
        long now = System.nanoTime();
        if (ejectionNanos == 0 || now - ejectedAt >= FOREIGN_INTERVAL) {
            ejectionNanos = EJECTION_MIN;
            ejectedAt = now;
            ejectedUntil = now + EJECTION_MIN;
            reconnect();
        }
    }

    /** Closes the channel. Calls in progress continue. */
    synchronized void close() {
        channel.shutdown();
    }

    @Override
    public String toString() {
        return new HostPort(address.getAddress().getHostAddress(), address.getPort()).toString();
    }
}
