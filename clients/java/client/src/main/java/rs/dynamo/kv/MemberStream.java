package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import rs.dynamo.kv.internal.Kv;

/**
 * One {@code Serve} stream and its connection: multiplexes requests, matches responses and enforces timeouts. Confined
 * to the router's event loop, except where noted. Times use {@link System#nanoTime}.
 */
final class MemberStream extends ClientCall.Listener<Kv.Responses> {
    private static final int MESSAGE_BYTES_MAX = 64 << 10;
    /** An upper bound on the tag and length that precede a request in a message. */
    private static final int FRAMING_BYTES = 4;
    /** The time that a node has to end a half-closed stream after its last response. */
    private static final long CLOSE_TIMEOUT = SECONDS.toNanos(2);

    /** Receives the events of a stream. */
    interface Owner {
        /** The connection is established. */
        void onConnected(MemberStream stream);

        /** The node has rejected the stream's credentials or cluster, but has not ended the stream. */
        void onRejected(MemberStream stream);

        /** An attempt that began at {@code since} has timed out, and the stream is about to end because of it. */
        void onSilent(MemberStream stream, long since);

        void onEnded(MemberStream stream);
    }

    /** Receives the events of a request: possibly {@link #onOverdue}, and then exactly one of the others. */
    interface Receiver {
        default void onOverdue() {}

        void onResponse(Kv.Response response);

        void onFailure(Failure failure);
    }

    /**
     * The start and timeout of an attempt. {@code isShortened} is true if the operation's deadline has cut the timeout
     * short, so that a timeout is no evidence against the node.
     */
    record Timing(long startedAt, long timeoutNanos, boolean isShortened) {
        long remainingNanos() {
            return startedAt + timeoutNanos - System.nanoTime();
        }
    }

    /** A request that awaits its response. */
    private static final class Pending {
        final Receiver receiver;
        final Timing timing;
        Future<?> timer;
        boolean isOverdue;

        Pending(Receiver receiver, Timing timing) {
            this.receiver = receiver;
            this.timing = timing;
        }
    }

    final String address;
    private final ManagedChannel channel;
    private final ScheduledExecutorService loop;
    private final Owner owner;
    private final ClientCall<Kv.Requests, Kv.Responses> call;
    private final Map<Long, Pending> pending = new HashMap<>();
    /** The origin of {@code sent_at_ms}. */
    private final long createdAt = System.nanoTime();

    private Kv.Requests.Builder outbox = Kv.Requests.newBuilder();
    private int outboxBytes;
    private long lastId;
    private long deliveredAt = createdAt;
    private volatile int overdueRequests;
    private int largeRequests;
    private boolean isConnected;
    private boolean isHalfClosed;
    private boolean hasEnded;

    /** The channel's executor must be {@code loop}. The stream shuts the channel down when it ends. */
    MemberStream(ManagedChannel channel, String address, ScheduledExecutorService loop, Owner owner) {
        this.channel = channel;
        this.address = address;
        this.loop = loop;
        this.owner = owner;
        call = Calls.create(channel, Methods.SERVE, CallOptions.DEFAULT, Context.ROOT);
    }

    void start(Metadata headers) {
        call.start(this, headers);
        call.request(Integer.MAX_VALUE);
    }

    /** Returns true while a request has been unanswered for longer than its hedge delay. Thread-safe. */
    boolean isOverdue() {
        return overdueRequests > 0;
    }

    boolean isSilentSince(long since) {
        return deliveredAt - since <= 0;
    }

    /**
     * Sends a request in one message with all others that are waiting in the event loop. The request becomes overdue
     * {@code hedgeDelayNanos} after it has been queued.
     */
    void send(Kv.Request.Builder request, Timing timing, long hedgeDelayNanos, Receiver receiver) {
        if (isHalfClosed || hasEnded) {
            receiver.onFailure(failure(Code.UNAVAILABLE, "the stream is closed", Outcome.NOT_APPLIED));
            return;
        }
        long id = ++lastId;
        long remaining = timing.remainingNanos();
        var entry = new Pending(receiver, timing);
        pending.put(id, entry);
        entry.timer = hedgeDelayNanos < remaining
                ? loop.schedule(() -> onOverdue(id, entry), hedgeDelayNanos, NANOSECONDS)
                : loop.schedule(() -> onTimeout(id), remaining, NANOSECONDS);
        enqueue(request.setId(id)
                .setTimeoutMs(Methods.toPositiveUint32(NANOSECONDS.toMillis(remaining)))
                .setSentAtMs(1 + NANOSECONDS.toMillis(System.nanoTime() - createdAt))
                .build());
    }

    /** Makes a unary call on the stream's connection. Thread-safe. */
    <Q, R> CompletableFuture<AttemptResult<R>> sendLarge(Calls.Request<Q, R> request, Timing timing) {
        loop.execute(() -> largeRequests++);
        return Calls.exchange(channel, address, request)
                .whenCompleteAsync((result, error) -> onLargeResult(result.failure(), timing), loop);
    }

    /** Sends no more requests. Those in progress still get their responses. */
    void halfClose() {
        if (!isHalfClosed && !hasEnded) {
            flush();
            isHalfClosed = true;
            call.halfClose();
            abortIfDrained();
        }
    }

    /** Ends the stream and its connection, and fails all requests in progress. */
    void abort(String problem) {
        channel.shutdownNow();
        end(failure(Code.UNAVAILABLE, problem, Outcome.UNKNOWN));
    }

    @Override
    public void onReady() {
        if (!isConnected) {
            isConnected = true;
            owner.onConnected(this);
        }
    }

    @Override
    public void onMessage(Kv.Responses message) {
        deliveredAt = System.nanoTime();
        for (var response : message.getResponsesList()) {
            Pending entry = remove(response.getId());
            if (entry == null) {
                continue;
            }
            if (response.hasError()) {
                Failure failure = Failure.ofEntry(response.getError(), address);
                if (failure.isConnectionRejected()) {
                    owner.onRejected(this);
                }
                entry.receiver.onFailure(failure);
            } else {
                entry.receiver.onResponse(response);
            }
        }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        channel.shutdown();
        // The status describes the stream, and not its requests.
        Code code = status.getCode() == Code.UNAUTHENTICATED ? Code.UNAUTHENTICATED : Code.UNAVAILABLE;
        String cause = Failure.of(status, trailers, true, address).message();
        end(failure(code, "the stream ended before the response: " + cause, Outcome.UNKNOWN));
    }

    private void enqueue(Kv.Request request) {
        int bytes = request.getSerializedSize() + FRAMING_BYTES;
        if (outboxBytes == 0) {
            loop.execute(this::flush);
        } else if (outboxBytes + bytes > MESSAGE_BYTES_MAX) {
            flush();
        }
        outbox.addRequests(request);
        outboxBytes += bytes;
    }

    private void flush() {
        if (outboxBytes > 0 && !hasEnded) {
            call.sendMessage(outbox.build());
            outbox = Kv.Requests.newBuilder();
            outboxBytes = 0;
        }
    }

    private void onOverdue(long id, Pending entry) {
        entry.isOverdue = true;
        overdueRequests++;
        entry.timer = loop.schedule(() -> onTimeout(id), entry.timing.remainingNanos(), NANOSECONDS);
        entry.receiver.onOverdue();
    }

    private void onTimeout(long id) {
        Pending entry = remove(id);
        abortIfSilent(entry.timing);
        entry.receiver.onFailure(failure(Code.DEADLINE_EXCEEDED, "the node did not respond in time", Outcome.UNKNOWN));
    }

    private void onLargeResult(Failure failure, Timing timing) {
        largeRequests--;
        if (failure == null || !failure.reason().isEmpty()) {
            deliveredAt = System.nanoTime();
        } else if (failure.code() == Code.DEADLINE_EXCEEDED) {
            abortIfSilent(timing);
        }
        abortIfDrained();
    }

    private void abortIfSilent(Timing timedOut) {
        if (!timedOut.isShortened() && isSilentSince(timedOut.startedAt())) {
            owner.onSilent(this, timedOut.startedAt());
            abort("the node has stopped responding");
        }
    }

    /** Releases the connection of a half-closed stream even if the node never ends the stream. */
    private void abortIfDrained() {
        if (isHalfClosed && !hasEnded && pending.isEmpty() && largeRequests == 0) {
            loop.schedule(() -> abort("the stream is closed"), CLOSE_TIMEOUT, NANOSECONDS);
        }
    }

    private Pending remove(long id) {
        Pending entry = pending.remove(id);
        if (entry != null) {
            entry.timer.cancel(false);
            overdueRequests -= entry.isOverdue ? 1 : 0;
            abortIfDrained();
        }
        return entry;
    }

    private void end(Failure failure) {
        if (!hasEnded) {
            hasEnded = true;
            owner.onEnded(this);
            List.copyOf(pending.keySet()).forEach(id -> remove(id).receiver.onFailure(failure));
        }
    }

    private Failure failure(Code code, String message, Outcome outcome) {
        return new Failure(code, message, "", outcome, address);
    }
}
