package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.ByteString;
import io.grpc.Status.Code;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.function.IntFunction;
import rs.dynamo.kv.Bucket.Call;
import rs.dynamo.kv.internal.Kv;

/** The calls that write many keys: {@code putMany} and {@code deleteMany}. */
final class Batches {
    /** The maximum size of the keys, values and contexts of a BatchPut request that has more than one entry. */
    private static final int REQUEST_BYTES_MAX = 1 << 20;
    /** The protocol's limit on the length of a key. */
    private static final int KEY_BYTES_MAX = 4096;

    /** The request for one key. Retries reuse it, and therefore its idempotency key. */
    private record Entry<Q>(String key, Q request, RetryAge retryAge) {
        Entry(String key, Q request) {
            this(key, request, new RetryAge());
        }
    }

    private Batches() {}

    static Call<Void> putMany(Map<String, ?> items, Duration ttl) {
        Objects.requireNonNull(items, "items");
        // The first step runs in the caller's thread, so the items are copied before the call returns.
        return Writes.call("put_many", "", op -> {
            long ttlMs = Expiry.toMillis(op, ttl);
            var values = new LinkedHashMap<String, ByteString>();
            items.forEach((key, value) -> values.put(checkKey(op, key), encodeValue(op, value)));
            return Reads.forEachChunk(op, List.copyOf(values.keySet()), keys -> putChunk(op, keys, values, ttlMs));
        });
    }

    static Call<Void> deleteMany(Collection<String> keys) {
        Objects.requireNonNull(keys, "keys");
        return Writes.call("delete_many", "", op -> {
            var distinct =
                    keys.stream().map(key -> checkKey(op, key)).distinct().toList();
            return Reads.forEachChunk(op, distinct, chunk -> {
                op.key = "";
                op.resetAttempts();
                return sendDeletes(
                        op,
                        chunk.stream()
                                .map(key -> new Entry<>(
                                        key,
                                        Writes.deleteRequest(op, key, ByteString.EMPTY)
                                                .build()))
                                .toList());
            });
        });
    }

    /** Validates a key and returns its canonical form, so that strings with the same bytes are equal. */
    private static String checkKey(Operation op, String key) {
        op.key = Objects.requireNonNull(key, "key");
        byte[] bytes = Keys.bytes(key);
        if (bytes.length == 0 || bytes.length > KEY_BYTES_MAX) {
            throw op.invalid("a key must have 1 to " + KEY_BYTES_MAX + " bytes, but has " + bytes.length);
        }
        return Keys.of(bytes);
    }

    private static ByteString encodeValue(Operation op, Object value) {
        return switch (value) {
            case String text -> ByteString.copyFromUtf8(text);
            case byte[] bytes -> ByteString.copyFrom(bytes);
            case null -> throw op.invalid("a value must be a String or a byte[], but is null");
            default ->
                throw op.invalid("a value must be a String or a byte[], but is a "
                        + value.getClass().getName());
        };
    }

    private static CompletableFuture<Void> putChunk(
            Operation op, List<String> keys, Map<String, ByteString> values, long ttlMs) {
        var current = new HashMap<String, Found>();
        return Reads.readBatch(op, keys, current).thenCompose(nothing -> {
            var entries = new ArrayList<Entry<Kv.PutRequest>>();
            var oversizedKeys = new ArrayList<String>();
            for (String key : keys) {
                Found found = current.get(key);
                if (found == null) {
                    // The batch read returned no context that covers all siblings.
                    oversizedKeys.add(key);
                } else {
                    var request = Writes.putRequest(op, key, values.get(key), found.reply.getContext(), ttlMs);
                    entries.add(new Entry<>(key, request.build()));
                }
            }
            return Reads.forEach(op, splitBySize(entries), batch -> {
                        op.key = "";
                        op.resetAttempts();
                        return sendPuts(op, batch);
                    })
                    .thenCompose(written -> Reads.forEach(op, oversizedKeys, key -> {
                        op.key = key;
                        return Writes.overwrite(op, values.get(key), ttlMs).thenApply(found -> null);
                    }));
        });
    }

    private static List<List<Entry<Kv.PutRequest>>> splitBySize(List<Entry<Kv.PutRequest>> entries) {
        var batches = new ArrayList<List<Entry<Kv.PutRequest>>>();
        long batchBytes = 0;
        for (var entry : entries) {
            var put = entry.request();
            long bytes = (long) put.getKey().size()
                    + put.getValue().size()
                    + put.getContext().size();
            if (batches.isEmpty() || batchBytes + bytes > REQUEST_BYTES_MAX) {
                batches.add(new ArrayList<>());
                batchBytes = 0;
            }
            batches.getLast().add(entry);
            batchBytes += bytes;
        }
        return batches;
    }

    private static CompletableFuture<Void> sendPuts(Operation op, List<Entry<Kv.PutRequest>> entries) {
        var writes = entries.stream().map(Entry::retryAge).toList();
        return op.sendWithRetries(Methods.BATCH_PUT, () -> putRequests(entries), writes)
                .thenCompose(reply -> {
                    IntFunction<Failure> failureAt = index -> {
                        var result = index < reply.getResultsCount() ? reply.getResults(index) : null;
                        if (result == null) {
                            return missingResponse(op);
                        }
                        op.recordVersions(result.getResponse().getInfo());
                        return result.hasResponse() ? null : Failure.ofEntry(result.getError(), op.node);
                    };
                    return retryFailed(op, entries, failureAt, remaining -> sendPuts(op, remaining));
                });
    }

    private static Kv.BatchPutRequest putRequests(List<Entry<Kv.PutRequest>> entries) {
        var message = Kv.BatchPutRequest.newBuilder();
        for (var entry : entries) {
            message.addRequests(
                    entry.request().toBuilder().setAttempt(entry.retryAge().nextAttempt()));
        }
        return message.build();
    }

    private static CompletableFuture<Void> sendDeletes(Operation op, List<Entry<Kv.DeleteRequest>> entries) {
        return op.attempt(Methods.SERVE, timeout -> deleteRequests(entries, timeout))
                .thenCompose(result -> {
                    var responses = new HashMap<Long, Kv.Response>();
                    for (var message : result.replies()) {
                        message.getResponsesList().forEach(response -> responses.put(response.getId(), response));
                    }
                    IntFunction<Failure> failureAt = index -> {
                        var response = responses.get(index + 1L);
                        if (response == null) {
                            return result.failure() == null ? missingResponse(op) : result.failure();
                        }
                        op.recordVersions(response.getDelete().getInfo());
                        return response.hasDelete()
                                        || response.getError().getReason().equals("KEY_NOT_FOUND")
                                ? null
                                : Failure.ofEntry(response.getError(), op.node);
                    };
                    return retryFailed(op, entries, failureAt, remaining -> sendDeletes(op, remaining));
                });
    }

    private static Kv.Requests deleteRequests(List<Entry<Kv.DeleteRequest>> entries, Duration timeout) {
        var message = Kv.Requests.newBuilder();
        for (int i = 0; i < entries.size(); i++) {
            var entry = entries.get(i);
            message.addRequestsBuilder()
                    .setId(i + 1)
                    .setTimeoutMs(Math.clamp(timeout.toMillis(), 1, Integer.MAX_VALUE))
                    .setDelete(entry.request().toBuilder()
                            .setAttempt(entry.retryAge().nextAttempt()));
        }
        return message.build();
    }

    private static Failure missingResponse(Operation op) {
        return new Failure(Code.UNAVAILABLE, "the node sent no response for the key", "", Outcome.UNKNOWN, op.node);
    }

    /**
     * Records the outcome of each entry and resends the entries that failed, or throws the first permanent failure.
     *
     * @param failureAt returns the failure of the entry with an index, or null if the entry succeeded
     */
    private static <Q> CompletableFuture<Void> retryFailed(
            Operation op,
            List<Entry<Q>> entries,
            IntFunction<Failure> failureAt,
            Function<List<Entry<Q>>, CompletableFuture<Void>> resend) {
        var remaining = new ArrayList<Entry<Q>>();
        Failure reported = null;
        for (int i = 0; i < entries.size(); i++) {
            Failure failure = failureAt.apply(i);
            if (failure == null || failure.outcome() != Outcome.NOT_APPLIED) {
                op.recordOutcome(Outcome.UNKNOWN);
            }
            if (failure != null) {
                op.recordAttempt(entries.get(i).retryAge(), failure.outcome());
                remaining.add(entries.get(i));
                if (reported == null || failure.priority() > reported.priority()) {
                    reported = failure;
                    op.key = entries.get(i).key();
                }
            }
        }
        if (remaining.size() < entries.size()) {
            // A batch alone can exceed a node's concurrency limit. Such retries are bounded, because each is smaller.
            op.exemptRetryFromBudget();
        }
        return reported == null
                ? completedFuture(null)
                : op.pauseOrThrow(reported).thenCompose(paused -> resend.apply(remaining));
    }
}
