package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;

/** Feeds a {@link Watch} from one stream after the other. Each step names the next, so no two run at a time. */
final class Watcher {
    /** The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys. */
    private static final long TOO_LARGE_PAUSE_MIN = Duration.ofMillis(250).toNanos();

    private static final long TOO_LARGE_PAUSE_MAX = Duration.ofSeconds(30).toNanos();

    private final Bucket bucket;
    private final Nodes nodes;
    private final String name;
    private final Kv.WatchRequest request;
    private final Watch<?> watch;

    /** The digest of each key that was told as present. */
    private final Map<String, Long> present = new LinkedHashMap<>();

    private boolean toldAny;
    private boolean toldReady;

    /** Of this round over all nodes. */
    private final Map<Node, Integer> asked = new HashMap<>();
    /** Since the last Ready. */
    private final Set<Node> tried = new HashSet<>();

    private int attempts;
    private Backoff backoff = Backoff.betweenAttempts();
    private long tooLargePause = TOO_LARGE_PAUSE_MIN;
    private volatile Stream stream;

    private Watcher(Bucket bucket, String name, Kv.WatchRequest.Builder request, Watch<?> watch) {
        this.bucket = bucket;
        this.nodes = bucket.cluster().nodes;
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
            hangUp();
        });
        connect();
    }

    private <T> void after(CompletableFuture<T> wait, Consumer<T> step) {
        wait.thenAcceptAsync(
                        value -> {
                            if (watch.ended.isDone()) {
                                hangUp();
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

    private void hangUp() {
        Stream last = stream;
        if (last != null) {
            last.scope.cancel(null);
        }
    }

    private void connect() {
        after(nodes.known(bucket.timeout().toNanos()), known -> {
            Metadata headers = bucket.cluster().headers(Trace.NONE);
            Node node = nodes.choose(asked);
            if (node == null) {
                again(nodes.whyNone());
                return;
            }
            attempts++;
            tried.retainAll(nodes.all());
            tried.add(node);
            if (asked.keySet().containsAll(nodes.all())) {
                nextRound(node);
            }
            stream = new Stream(node);
            stream.start(headers);
            pull();
        });
    }

    private void nextRound(Node last) {
        asked.clear();
        asked.put(last, 1);
    }

    /** Silence counts only while an event is asked for, so a slow caller is not taken for a silent node. */
    private void pull() {
        after(
                watch.room(),
                room -> after(stream.next(), event -> {
                    if (event == null) {
                        Failure failure = stream.why();
                        nodes.judge(stream.node, failure, stream.askedAt);
                        again(failure);
                        return;
                    }
                    switch (event.getEventCase()) {
                        case CHANGED -> {
                            changed(event.getChanged());
                            return;
                        }
                        case READY -> ready();
                        case ALIVE -> {
                            watch.replicas = event.getAlive().getReplicas();
                            watch.followed = event.getAlive().getFollowed();
                        }
                        default -> {
                            // Of a later release.
                        }
                    }
                    pull();
                }));
    }

    private void changed(Kv.Changed changed) {
        String key = Keys.fromWire(changed.getKey());
        if (stream.named != null) {
            stream.named.add(key);
        }
        var found = new Found(bucket.name(), key, changed.getFound());
        if (Long.valueOf(changed.getDigest()).equals(present.get(key))) {
            pull();
        } else if (found.reply.getLeftOut() == 0) {
            tell(found, changed.getDigest());
            pull();
        } else {
            var read = bucket.start(Reads.of(operation(), key, whole -> whole));
            after(read.handle((whole, error) -> error), error -> {
                if (error instanceof UnavailableException) {
                    // The next stream names the key again.
                    again(Failure.local(Code.UNAVAILABLE, error.getMessage()));
                } else {
                    tell(read.join(), changed.getDigest());
                    pull();
                }
            });
        }
    }

    private void tell(Found found, long digest) {
        if (found.isPresent()) {
            present.put(found.key(), digest);
        } else if (present.remove(found.key()) == null) {
            return;
        }
        toldAny = true;
        watch.tell(found);
    }

    private void ready() {
        if (stream.named == null) {
            return;
        }
        for (String key : List.copyOf(present.keySet())) {
            if (!stream.named.contains(key)) {
                tell(absent(key), 0);
            }
        }
        if (!toldReady && request.hasPrefix()) {
            watch.tell(new Event.Ready());
        } else if (!toldReady && !toldAny) {
            watch.tell(absent(name));
        }
        toldReady = true;
        stream.named = null;
        stream.node.answered();
        nextRound(stream.node);
        tried.clear();
        attempts = 1;
        tooLargePause = TOO_LARGE_PAUSE_MIN;
        backoff = Backoff.betweenAttempts();
    }

    private Found absent(String key) {
        return new Found(bucket.name(), key, Kv.GetResponse.getDefaultInstance());
    }

    /** Goes on at the next node, or throws what the caller is told. */
    private void again(Failure failure) {
        watch.followed = 0;
        hangUp();
        // During an upgrade, some nodes can watch and others cannot.
        boolean othersMay = failure.code() == Code.UNIMPLEMENTED && !tried.containsAll(nodes.all());
        long pause = backoff.nextNanos();
        if (!failure.isMomentary() && !othersMay) {
            var id = Details.NONE.id();
            var error = failure.exception(new Details(
                    operation(), bucket.name(), name, failure.reason(), failure.node(), attempts, null, id));
            if (!toldReady || !failure.reason().equals("WATCH_TOO_LARGE")) {
                throw error;
            }
            // The watch has fitted before, so other clients' watches may be the cause.
            Watch.LOG.log(Level.WARNING, error.getMessage() + "; the watch keeps trying");
            pause = tooLargePause;
            tooLargePause = Math.min(2 * tooLargePause, TOO_LARGE_PAUSE_MAX);
        }
        after(new CompletableFuture<Boolean>().completeOnTimeout(true, pause, NANOSECONDS), paused -> connect());
    }

    private String operation() {
        return request.hasPrefix() ? "watch_prefix" : "watch";
    }

    /** The watch at one node. */
    private final class Stream extends ClientCall.Listener<Kv.WatchEvent> {
        final Node node;
        final Context.CancellableContext scope = Context.ROOT.withCancellation();
        /** The keys that it has named; null after Ready. */
        Set<String> named = new HashSet<>();

        long askedAt;
        private final ClientCall<Kv.WatchRequest, Kv.WatchEvent> call;
        private volatile CompletableFuture<Kv.WatchEvent> next = completedFuture(null);
        private volatile Failure end;

        Stream(Node node) {
            this.node = node;
            call = node.newCall(Methods.WATCH, CallOptions.DEFAULT, scope);
        }

        void start(Metadata headers) {
            call.start(this, headers);
            call.sendMessage(request);
            call.halfClose();
        }

        /** Completes with null if the stream has ended or is silent. */
        CompletableFuture<Kv.WatchEvent> next() {
            var event = new CompletableFuture<Kv.WatchEvent>();
            next = event;
            askedAt = System.nanoTime();
            if (end != null) {
                return completedFuture(null);
            }
            call.request(1);
            return event.completeOnTimeout(null, bucket.silence().toNanos(), NANOSECONDS);
        }

        Failure why() {
            return end != null ? end : Failure.local(Code.DEADLINE_EXCEEDED, "the node is silent");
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
