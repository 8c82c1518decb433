package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ConnectivityState;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.channel.ChannelOption;
import java.net.InetSocketAddress;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import rs.dynamo.kv.Credentials.Tls;
import rs.dynamo.kv.Endpoints.Place;

/** One node: the channel to it, and what this client thinks of it. Times are those of {@link System#nanoTime}. */
final class Node {
    /** How long a node that does not answer is put aside: doubling from the first to the second. */
    private static final long ASIDE_MIN = SECONDS.toNanos(1);

    private static final long ASIDE_MAX = SECONDS.toNanos(8);
    /** Who is silent so often in a row gets a new connection: the old one may lead to a machine that is gone. */
    private static final int SILENT_MAX = 2;
    /** Between two tries to connect. Left alone, gRPC would wait for up to two minutes. */
    private static final long RECONNECT = MILLISECONDS.toNanos(200);

    private static final int CONNECT_MS = 2000;

    final Place place;
    final InetSocketAddress address;
    /** Requests that it has not answered yet. */
    final AtomicInteger busy = new AtomicInteger();

    private final Tls tls;
    private ManagedChannel channel;
    private long reconnected = System.nanoTime();
    private long asideSince = reconnected;
    private long asideUntil = reconnected;
    /** 0 while it answers. */
    private long pause;

    private int silent;

    /** Speaks plaintext if {@code tls} is null. */
    Node(Place place, InetSocketAddress address, Tls tls) {
        this.place = place;
        this.address = address;
        this.tls = tls;
        channel = connect();
    }

    private ManagedChannel connect() {
        // With an address, gRPC asks neither DNS nor a proxy. The certificate must have the name that was looked up,
        // without the dot of an absolute name, and without the zone of an IPv6 address.
        var name = new Place(place.host().replaceFirst("\\.$|%.*", ""), place.port());
        var builder = NettyChannelBuilder.forAddress(address)
                .overrideAuthority(name.toString())
                .withOption(ChannelOption.CONNECT_TIMEOUT_MILLIS, CONNECT_MS)
                .maxInboundMessageSize(Methods.REPLY_BYTES_MAX + (1 << 20))
                .disableRetry()
                // Our listeners never wait, and never call the program.
                .directExecutor();
        var made = (tls == null ? builder.usePlaintext() : builder.sslContext(tls.context())).build();
        made.getState(true);
        return made;
    }

    /** Completes once the first try to connect is over: with true if it has succeeded. */
    synchronized CompletableFuture<Boolean> connected() {
        var state = channel.getState(false);
        if (state != ConnectivityState.IDLE && state != ConnectivityState.CONNECTING) {
            return CompletableFuture.completedFuture(state == ConnectivityState.READY);
        }
        var changed = new CompletableFuture<Void>();
        channel.notifyWhenStateChanged(state, () -> changed.complete(null));
        return changed.thenComposeAsync(nothing -> connected(), Threads.POOL);
    }

    /** A call that ends with {@code scope}, and not with a gRPC call that the program may be serving. */
    <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options, Context scope) {
        Context before = scope.attach();
        try {
            return channel().newCall(method, options);
        } finally {
            scope.detach(before);
        }
    }

    private synchronized ManagedChannel channel() {
        return channel;
    }

    /** The lower, the better to ask. If there is no connection, one is begun. */
    synchronized int rank(long now) {
        var state = channel.getState(true);
        if (state == ConnectivityState.TRANSIENT_FAILURE && now - reconnected > RECONNECT) {
            reconnected = now;
            channel.resetConnectBackoff();
        }
        int connection =
                switch (state) {
                    case READY -> 0;
                    case IDLE, CONNECTING -> 1;
                    case TRANSIENT_FAILURE, SHUTDOWN -> 3;
                };
        return connection + (pause > 0 && asideUntil - now > 0 ? 4 : 0);
    }

    /** One request finds out whether a node answers again. The others wait for what comes of that. */
    synchronized void chosen(long now) {
        if (pause > 0 && now - asideUntil >= 0) {
            asideUntil = now + ASIDE_MIN;
        }
    }

    synchronized void answered() {
        pause = 0;
        silent = 0;
    }

    /** It has not answered an attempt that began then. Of those that were under way together, one counts. */
    synchronized void putAside(long began, boolean wasSilent) {
        if (began - asideSince < 0) {
            return;
        }
        pause = Math.min(Math.max(ASIDE_MIN, 2 * pause), ASIDE_MAX);
        asideSince = System.nanoTime();
        asideUntil = asideSince + pause;
        silent = wasSilent ? silent + 1 : 0;
        if (silent >= SILENT_MAX && !channel.isShutdown()) {
            silent = 0;
            channel.shutdown();
            channel = connect();
        }
    }

    /** Calls that are under way go on. */
    synchronized void close() {
        channel.shutdown();
    }

    @Override
    public String toString() {
        return new Place(address.getAddress().getHostAddress(), address.getPort()).toString();
    }
}
