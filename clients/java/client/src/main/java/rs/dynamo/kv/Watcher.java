package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;

/** Feeds a {@link Watch} from successive streams. Each step schedules the next, so steps never overlap. */
final class Watcher {
    /** The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys. */
    private static final long TOO_LARGE_PAUSE_MIN = Duration.ofMillis(250).toNanos();

    private static final long TOO_LARGE_PAUSE_MAX = Duration.ofSeconds(30).toNanos();

    private final Bucket bucket;
    private final Nodes nodes;
    private final Binding binding;
    private final String name;
    private final Kv.WatchRequest request;
    private final Watch<?> watch;

    /** The digest of each key that was delivered as present. */
    private final Map<String, Long> digests = new LinkedHashMap<>();

    private boolean hasDeliveredValue;
    private boolean hasBeenReady;
    private boolean hasRetriedDenial;

    /** The attempts since the last Ready, including the stream that sent it. */
    private final Map<Node, Integer> attemptsByNode = new HashMap<>();

    /** The UUID of the stream's cluster, or an empty string until a node has reported it. */
    private String clusterId = "";

    private int attempts;
    private Backoff backoff = Backoff.betweenAttempts();
    private long tooLargePause = TOO_LARGE_PAUSE_MIN;
    private volatile Stream stream;

    private Watcher(Bucket bucket, String name, Kv.WatchRequest.Builder request, Watch<?> watch) {
        this.bucket = bucket;
        this.nodes = bucket.cluster().nodes;
        this.binding = bucket.cluster().binding;
        this.name = name;
        this.request = request.setBucket(bucket.name()).build();
        this.watch = watch;
    }

    static Watch<Found> ofKey(Bucket bucket, String key) {
        var watch = new Watch<>(Found.class);
        new Watcher(bucket, key, Kv.WatchRequest.newBuilder().setKey(Keys.toWire(key)), watch).start();
        return watch;
    }

    static Watch<Event> ofPrefix(Bucket bucket, String prefix) {
        var watch = new Watch<>(Event.class);
        new Watcher(bucket, prefix, Kv.WatchRequest.newBuilder().setPrefix(Keys.toWire(prefix)), watch).start();
        return watch;
    }

    private void start() {
        bucket.cluster().watches.add(watch);
        watch.ended.whenComplete((nothing, error) -> {
            bucket.cluster().watches.remove(watch);
            cancelStream();
        });
        connect();
    }

    private <T> void after(CompletableFuture<T> wait, Consumer<T> step) {
        wait.thenAcceptAsync(
                        value -> {
                            if (watch.ended.isDone()) {
                                cancelStream();
                            } else {
                                step.accept(value);
                            }
                        },
                        Threads.POOL)
                .whenComplete((nothing, error) -> {
                    if (error != null) {
                        watch.ended.completeExceptionally(Threads.cause(error));
                    }
                });
    }

    private void cancelStream() {
        Stream last = stream;
        if (last != null) {
            last.scope.cancel(null);
        }
    }

    private void connect() {
        after(nodes.refreshIfDue(bucket.timeout().toNanos()), refreshed -> {
            long timeoutNanos = bucket.attemptTimeout().toNanos();
            binding.onAttempt(timeoutNanos);
            Metadata headers = bucket.cluster().headers(Trace.NONE);
            clusterId = Objects.requireNonNullElse(headers.get(Binding.HEADER), "");
            List<Node> fallbacks = binding.canWatchAtMembers()
                    ? bucket.cluster().router.fallbackNodes(attemptsByNode, timeoutNanos)
                    : List.of();
            Node node = nodes.choose(attemptsByNode, fallbacks);
            if (node == null) {
                reconnectOrThrow(nodes.noNodeFailure());
                return;
            }
            attempts++;
            stream = new Stream(node, fallbacks.contains(node));
            stream.start(headers);
            pull();
        });
    }

    /** Requests the next event. The idle timeout runs only during a request, so a slow consumer cannot trigger it. */
    private void pull() {
        after(
                watch.capacity(),
                capacity -> after(stream.next(), event -> {
                    if (event == null) {
                        Failure failure = stream.failure();
                        binding.onResult(stream.node, failure);
                        nodes.recordFailure(stream.node, failure, stream.requestedAt, false);
                        reconnectOrThrow(failure);
                        return;
                    }
                    if (clusterId.isEmpty()) {
                        clusterId = binding.id();
                    } else if (!clusterId.equals(binding.id())) {
                        reconnectOrThrow(Failure.local(Code.UNAVAILABLE, "the client has moved to another cluster"));
                        return;
                    }
                    switch (event.getEventCase()) {
                        case CHANGED -> {
                            onChanged(event.getChanged());
                            return;
                        }
                        case READY -> onReady();
                        case ALIVE -> {
                            watch.replicas = event.getAlive().getReplicas();
                            watch.followed = event.getAlive().getFollowed();
                            if (stream.isAtMember) {
                                // A switch of the endpoints does not end this stream, so only a check can detect it.
                                nodes.refreshIfDue(0);
                                binding.onAttempt(bucket.attemptTimeout().toNanos());
                            }
                        }
                        default -> {
                            // Ignores events added by later releases.
                        }
                    }
                    pull();
                }));
    }

    private void onChanged(Kv.Changed changed) {
        String key = Keys.fromWire(changed.getKey());
        if (stream.snapshotKeys != null) {
            stream.snapshotKeys.add(key);
        }
        var found = new Found(bucket.name(), key, changed.getFound());
        if (Long.valueOf(changed.getDigest()).equals(digests.get(key))) {
            pull();
        } else if (found.reply.getLeftOut() == 0) {
            publish(found, changed.getDigest());
            pull();
        } else {
            var read = bucket.start(Reads.of(operation(), key, complete -> complete));
            after(read.handle((complete, error) -> error), error -> {
                if (error instanceof UnavailableException) {
                    // The next stream sends the key again.
                    reconnectOrThrow(Failure.local(Code.UNAVAILABLE, error.getMessage()));
                } else {
                    publish(read.join(), changed.getDigest());
                    pull();
                }
            });
        }
    }

    private void publish(Found found, long digest) {
        if (found.isPresent()) {
            digests.put(found.key(), digest);
        } else if (digests.remove(found.key()) == null) {
            return;
        }
        hasDeliveredValue = true;
        watch.publish(found);
    }

    private void onReady() {
        if (stream.snapshotKeys == null) {
            return;
        }
        for (String key : List.copyOf(digests.keySet())) {
            if (!stream.snapshotKeys.contains(key)) {
                publish(absent(key), 0);
            }
        }
        if (!hasBeenReady && request.hasPrefix()) {
            watch.publish(new Event.Ready());
        } else if (!hasBeenReady && !hasDeliveredValue) {
            watch.publish(absent(name));
        }
        hasBeenReady = true;
        hasRetriedDenial = false;
        stream.snapshotKeys = null;
        stream.node.markHealthy();
        attemptsByNode.clear();
        attemptsByNode.put(stream.node, 1);
        attempts = 1;
        tooLargePause = TOO_LARGE_PAUSE_MIN;
        backoff = Backoff.betweenAttempts();
    }

    private Found absent(String key) {
        return new Found(bucket.name(), key, Kv.GetResponse.getDefaultInstance());
    }

    /** Reconnects at the next node, or throws if the failure is permanent. */
    private void reconnectOrThrow(Failure failure) {
        watch.followed = 0;
        cancelStream();
        long pause = backoff.nextNanos();
        if (failure.isDenial() && !hasRetriedDenial && nodes.recoverFromDenial()) {
            hasRetriedDenial = true;
            // The endpoints have the new credentials first.
            attemptsByNode.clear();
        } else if (!failure.isRetryable()) {
            var id = Details.NONE.id();
            var error = failure.exception(new Details(
                    operation(), bucket.name(), name, failure.reason(), failure.node(), attempts, null, id, null));
            if (!hasBeenReady || !failure.reason().equals("WATCH_TOO_LARGE")) {
                throw error;
            }
            // The watch was within the limit before, so other clients' watches may be the cause.
            Log.warn(error.getMessage() + "; retrying the watch");
            pause = tooLargePause;
            tooLargePause = Math.min(2 * tooLargePause, TOO_LARGE_PAUSE_MAX);
        }
        after(new CompletableFuture<Boolean>().completeOnTimeout(true, pause, NANOSECONDS), paused -> connect());
    }

    private String operation() {
        return request.hasPrefix() ? "watch_prefix" : "watch";
    }

    /** The watch's stream from one node. */
    private final class Stream extends ClientCall.Listener<Kv.WatchEvent> {
        final Node node;
        final boolean isAtMember;
        final Context.CancellableContext scope = Context.ROOT.withCancellation();
        /** The keys received in the initial snapshot; null after Ready. */
        Set<String> snapshotKeys = new HashSet<>();

        long requestedAt;
        private final ClientCall<Kv.WatchRequest, Kv.WatchEvent> call;
        private volatile CompletableFuture<Kv.WatchEvent> next = completedFuture(null);
        private volatile Failure end;

        Stream(Node node, boolean isAtMember) {
            this.node = node;
            this.isAtMember = isAtMember;
            call = Calls.create(node.channel(), Methods.WATCH, CallOptions.DEFAULT, scope);
        }

        void start(Metadata headers) {
            call.start(this, headers);
            boolean isResumed = hasDeliveredValue || hasBeenReady;
            call.sendMessage(request.toBuilder().setResume(isResumed).build());
            call.halfClose();
        }

        /** Requests the next event. Completes with null if the stream has ended or the idle timeout has passed. */
        CompletableFuture<Kv.WatchEvent> next() {
            var event = new CompletableFuture<Kv.WatchEvent>();
            next = event;
            requestedAt = System.nanoTime();
            if (end != null) {
                return completedFuture(null);
            }
            call.request(1);
            return event.completeOnTimeout(null, bucket.silence().toNanos(), NANOSECONDS);
        }

        Failure failure() {
            return end != null ? end : Failure.local(Code.DEADLINE_EXCEEDED, "the node sent no heartbeat in time");
        }

        @Override
        public void onMessage(Kv.WatchEvent event) {
            next.complete(event);
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            end = Failure.of(status.isOk() ? Status.UNAVAILABLE : status, trailers, true, node.toString());
            next.complete(null);
        }
    }
}
