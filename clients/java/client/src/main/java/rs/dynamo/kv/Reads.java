package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import rs.dynamo.kv.Bucket.Call;
import rs.dynamo.kv.internal.Kv;
import rs.dynamo.kv.internal.Kv.TypedValue.ValueCase;

/** The steps of the calls that only read. */
final class Reads {
    /** What a node takes in one request. */
    private static final int BATCH = 100;
    /** Keys of one part of a listing. */
    private static final int LISTED = 10_000;

    private static final Duration LISTING = Duration.ofSeconds(10);
    /** Every half a second, a node says how far it is. */
    private static final Duration LISTING_ATTEMPT = Duration.ofSeconds(2);

    /** A part of a listing, and where the next one begins. That is empty at the end. */
    record Part(List<String> keys, ByteString next) {}

    private Reads() {}

    static Call<Found> get(String key) {
        return of("get", key, found -> found);
    }

    static Call<Long> counter(String key) {
        return typed("counter_get", key, ValueCase.COUNTER, Kv.TypedValue::getCounter);
    }

    static Call<Set<String>> members(String key) {
        return typed("set_members", key, ValueCase.SET, Found::members);
    }

    private static <T> Call<T> typed(String name, String key, ValueCase kind, Function<Kv.TypedValue, T> take) {
        return new Call<>(
                name,
                Objects.requireNonNull(key, "key"),
                false,
                op -> readTyped(op, kind).thenApply(found -> take.apply(found.reply.getTyped())));
    }

    /** Reads a key that must be absent or hold the given data type. */
    static CompletableFuture<Found> readTyped(Operation op, ValueCase kind) {
        return read(op).thenApply(found -> {
            if (found.isPresent() && found.reply.getTyped().getValueCase() != kind) {
                throw op.invalid("the key holds no " + kind.name().toLowerCase(Locale.ROOT)
                        + ", but a value of another kind; check the bucket");
            }
            return found;
        });
    }

    static <T> Call<T> of(String name, String key, Function<Found, T> take) {
        return new Call<>(name, Objects.requireNonNull(key, "key"), false, op -> read(op).thenApply(take));
    }

    /** Reads the key of an operation. */
    static CompletableFuture<Found> read(Operation op) {
        var request =
                request(op, op.key).setReplyBytesMax(Methods.REPLY_BYTES_MAX).build();
        return op.send(Methods.GET, request).thenApply(reply -> found(op, op.key, reply));
    }

    private static Kv.GetRequest.Builder request(Operation op, String key) {
        var request = Kv.GetRequest.newBuilder();
        op.bucket.quorum().applyToRead(request::setR, request::setPr);
        return request.setBucket(op.bucket.name())
                .setKey(Keys.toWire(key))
                .setAbsentOk(true)
                .setBucketVersion(op.policy());
    }

    static Found found(Operation op, String key, Kv.GetResponse reply) {
        op.learn(reply.getInfo());
        return new Found(op.bucket.name(), key, reply);
    }

    static Call<Map<String, Found>> getMany(Collection<String> keys) {
        // A map keeps the place of a key when its value is put in.
        var found = new LinkedHashMap<String, Found>();
        keys.forEach(key -> found.put(Objects.requireNonNull(key, "key"), null));
        var all = List.copyOf(found.keySet());
        return new Call<>("get_many", "", false, op -> {
            CompletableFuture<Void> done = completedFuture(null);
            for (int from = 0; from < all.size(); from += BATCH) {
                var part = all.subList(from, Math.min(from + BATCH, all.size()));
                done = done.thenCompose(before -> {
                    op.renew();
                    return batch(op, part, found);
                });
            }
            return done.thenApply(nothing -> found);
        });
    }

    private static CompletableFuture<Void> batch(Operation op, List<String> keys, Map<String, Found> found) {
        // Replies of the usual size, so that each comes in time over a slow connection.
        var request = Kv.BatchGetRequest.newBuilder();
        keys.forEach(key -> request.addRequests(request(op, key)));
        op.key = "";
        return op.send(Methods.BATCH_GET, request.build()).thenCompose(reply -> {
            var alone = new ArrayList<String>();
            var again = new ArrayList<String>();
            Failure failure = null;
            for (int i = 0; i < keys.size() && (failure == null || failure.isMomentary()); i++) {
                String key = keys.get(i);
                var result = reply.getResults(i);
                String reason = result.getError().getReason();
                if (result.getResponse().getLeftOut() > 0 || reason.equals("VALUE_TOO_LARGE")) {
                    alone.add(key);
                } else if (result.hasResponse()) {
                    found.put(key, found(op, key, result.getResponse()));
                } else {
                    again.add(key);
                    if (!reason.equals("REPLY_FULL")) {
                        op.key = key;
                        failure = Failure.within(result.getError(), op.node);
                    }
                }
            }
            CompletableFuture<Void> done = completedFuture(null);
            if (failure != null) {
                done = op.failed(failure);
            } else if (again.size() < keys.size()) {
                op.renew();
            }
            if (!again.isEmpty()) {
                done = done.thenCompose(paused -> batch(op, again, found));
            }
            for (String key : alone) {
                done = done.thenCompose(before -> {
                    op.key = key;
                    op.renew();
                    return read(op).thenAccept(whole -> found.put(key, whole));
                });
            }
            return done;
        });
    }

    static Call<Part> keys(String prefix, ByteString token) {
        return new Call<>("keys", Objects.requireNonNull(prefix, "prefix"), false, op -> {
            op.within(LISTING, LISTING_ATTEMPT);
            var request = Kv.ListKeysRequest.newBuilder()
                    .setBucket(op.bucket.name())
                    .setPrefix(Keys.toWire(prefix))
                    .setPageToken(token)
                    .setLimit(LISTED);
            return op.pages(request.build())
                    .thenApply(pages -> new Part(
                            pages.stream()
                                    .flatMap(page -> page.getKeysList().stream())
                                    .map(Keys::fromWire)
                                    .toList(),
                            pages.isEmpty()
                                    ? ByteString.EMPTY
                                    : pages.get(pages.size() - 1).getNextPageToken()));
        });
    }
}
