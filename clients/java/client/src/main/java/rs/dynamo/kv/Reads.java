package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.ByteString;
import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import rs.dynamo.kv.Bucket.Call;
import rs.dynamo.kv.internal.Kv;

/** The read-only calls. */
final class Reads {
    /** A key that applications are unlikely to use, so reading it transfers no value. */
    static final String PROBE_KEY = "\0";
    /** The maximum number of keys in a batch request. */
    private static final int BATCH_KEYS_MAX = 100;
    /** The maximum number of keys in one part of a listing. */
    private static final int LISTING_KEYS_MAX = 10_000;

    private static final Duration LISTING_TIMEOUT = Duration.ofSeconds(10);
    /** The attempt timeout of a listing. A node reports its progress every half second. */
    private static final Duration LISTING_ATTEMPT_TIMEOUT = Duration.ofSeconds(2);

    /** A part of a listing and its continuation token, which is empty at the end. */
    record Part(List<String> keys, ByteString next) {}

    private Reads() {}

    static Call<Found> get(String key) {
        return of("get", key, found -> found);
    }

    static Call<Found> getLinearizable(String key) {
        return new Call<>("get_linearizable", Objects.requireNonNull(key, "key"), false, Reads::readLinearizable);
    }

    /** Reads the probe key. Errors do not report that key, because the caller did not choose it. */
    static Call<Void> ping() {
        return new Call<>(
                "ping", "", false, op -> read(op, Methods.GET, PROBE_KEY).thenApply(found -> null));
    }

    static <T> Call<T> of(String name, String key, Function<Found, T> convert) {
        return new Call<>(name, Objects.requireNonNull(key, "key"), false, op -> read(op).thenApply(convert));
    }

    /** Reads the key of an operation. */
    static CompletableFuture<Found> read(Operation op) {
        return read(op, Methods.GET, op.key);
    }

    /** Reads the key of an operation from a majority of its primaries. */
    static CompletableFuture<Found> readMajority(Operation op) {
        var majority = Kv.Replicas.newBuilder().setLevel(Kv.Replicas.Level.LEVEL_QUORUM);
        var request = singleRequest(op, op.key).toBuilder().setPr(majority).build();
        return op.send(Methods.GET, request).thenApply(reply -> found(op, op.key, reply));
    }

    static CompletableFuture<Found> readLinearizable(Operation op) {
        return read(op, Methods.GET_LINEARIZABLE, op.key);
    }

    private static CompletableFuture<Found> read(
            Operation op, MethodDescriptor<Kv.GetRequest, Kv.GetResponse> method, String key) {
        return op.send(method, singleRequest(op, key)).thenApply(reply -> found(op, key, reply));
    }

    /** Builds the request for a read that is not part of a batch. */
    static Kv.GetRequest singleRequest(Operation op, String key) {
        return request(op, key).setReplyBytesMax(Methods.REPLY_BYTES_MAX).build();
    }

    private static Kv.GetRequest.Builder request(Operation op, String key) {
        var request = Kv.GetRequest.newBuilder();
        op.bucket.quorum().applyToRead(request::setR, request::setPr);
        return request.setBucket(op.bucket.name())
                .setKey(Keys.toWire(key))
                .setAbsentOk(true)
                .setBucketVersion(op.policyVersion());
    }

    static Found found(Operation op, String key, Kv.GetResponse reply) {
        op.recordVersions(reply.getInfo());
        return new Found(op.bucket.name(), key, reply);
    }

    static Call<Map<String, Found>> getMany(Collection<String> keys) {
        // A LinkedHashMap keeps a key's position when its value is replaced.
        var found = new LinkedHashMap<String, Found>();
        keys.forEach(key -> found.put(Objects.requireNonNull(key, "key"), null));
        var all = List.copyOf(found.keySet());
        return new Call<>(
                "get_many",
                "",
                false,
                op -> forEachChunk(op, all, chunk -> readChunk(op, chunk, found))
                        .thenApply(nothing -> found));
    }

    /** Runs a step for each chunk of keys that fits into one batch request, as {@link #forEach} does. */
    static CompletableFuture<Void> forEachChunk(
            Operation op, List<String> keys, Function<List<String>, CompletableFuture<Void>> step) {
        var chunks = new ArrayList<List<String>>();
        for (int from = 0; from < keys.size(); from += BATCH_KEYS_MAX) {
            chunks.add(keys.subList(from, Math.min(from + BATCH_KEYS_MAX, keys.size())));
        }
        return forEach(op, chunks, step);
    }

    /** Runs a step for each item in order, until one fails. Each step has the full timeout. */
    static <T> CompletableFuture<Void> forEach(Operation op, List<T> items, Function<T, CompletableFuture<Void>> step) {
        CompletableFuture<Void> done = completedFuture(null);
        for (T item : items) {
            done = done.thenCompose(previous -> {
                op.restartTimeout();
                return step.apply(item);
            });
        }
        return done;
    }

    private static CompletableFuture<Void> readChunk(Operation op, List<String> keys, Map<String, Found> found) {
        return readBatch(op, keys, found).thenCompose(nothing -> {
            var oversizedKeys =
                    keys.stream().filter(key -> found.get(key) == null).toList();
            return forEach(op, oversizedKeys, key -> {
                op.key = key;
                return read(op).thenAccept(complete -> found.put(key, complete));
            });
        });
    }

    /** Reads up to {@link #BATCH_KEYS_MAX} keys into {@code found}. Skips keys that are too large for a batch. */
    static CompletableFuture<Void> readBatch(Operation op, List<String> keys, Map<String, Found> found) {
        // Keep the default response size, so that each response arrives in time over a slow connection.
        var request = Kv.BatchGetRequest.newBuilder();
        keys.forEach(key -> request.addRequests(request(op, key)));
        op.key = "";
        return op.send(Methods.BATCH_GET, request.build()).thenCompose(reply -> {
            var retryKeys = new ArrayList<String>();
            Failure failure = null;
            for (int i = 0; i < keys.size() && (failure == null || failure.isRetryable()); i++) {
                String key = keys.get(i);
                var result = reply.getResults(i);
                String reason = result.getError().getReason();
                if (result.getResponse().getLeftOut() > 0 || reason.equals("VALUE_TOO_LARGE")) {
                    continue;
                }
                if (result.hasResponse()) {
                    found.put(key, found(op, key, result.getResponse()));
                } else {
                    retryKeys.add(key);
                    if (!reason.equals("REPLY_FULL")) {
                        op.key = key;
                        failure = Failure.ofEntry(result.getError(), op.node);
                    }
                }
            }
            CompletableFuture<Void> done = completedFuture(null);
            if (failure != null) {
                done = op.pauseOrThrow(failure);
            } else if (retryKeys.size() < keys.size()) {
                op.restartTimeout();
            }
            if (!retryKeys.isEmpty()) {
                done = done.thenCompose(paused -> readBatch(op, retryKeys, found));
            }
            return done;
        });
    }

    static Call<Part> keys(String prefix, ByteString token) {
        return new Call<>("keys", Objects.requireNonNull(prefix, "prefix"), false, op -> {
            op.setTimeouts(LISTING_TIMEOUT, LISTING_ATTEMPT_TIMEOUT);
            var request = Kv.ListKeysRequest.newBuilder()
                    .setBucket(op.bucket.name())
                    .setPrefix(Keys.toWire(prefix))
                    .setPageToken(token)
                    .setLimit(LISTING_KEYS_MAX);
            return op.pages(request.build())
                    .thenApply(pages -> new Part(
                            pages.stream()
                                    .flatMap(page -> page.getKeysList().stream())
                                    .map(Keys::fromWire)
                                    .toList(),
                            pages.isEmpty() ? ByteString.EMPTY : pages.getLast().getNextPageToken()));
        });
    }
}
