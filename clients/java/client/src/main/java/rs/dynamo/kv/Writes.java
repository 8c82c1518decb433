package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.protobuf.ByteString;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.stream.Stream;
import rs.dynamo.kv.Bucket.Call;
import rs.dynamo.kv.internal.Kv;

/** The steps of the calls that write. A time to live of null is that of the bucket. */
final class Writes {
    /** Rounds of an update. What is still unresolved then is left to the next one. */
    private static final int ROUNDS_MAX = 8;

    private static final Duration TTL_MAX = Duration.ofSeconds(1_000_000_000_000L);
    private static final SecureRandom RANDOM = new SecureRandom();

    private Writes() {}

    private static <T> Call<T> call(String name, String key, Function<Operation, CompletableFuture<T>> steps) {
        return new Call<>(name, Objects.requireNonNull(key, "key"), true, steps);
    }

    // --- Plain values

    static Call<Found> put(String key, ByteString value, Duration ttl) {
        return call("put", key, op -> overwrite(op, value, millis(op, ttl)));
    }

    private static CompletableFuture<Found> overwrite(Operation op, ByteString value, long ttl) {
        return Reads.read(op)
                .thenCompose(there -> store(op, value, there.reply.getContext(), ttl)
                        // What had no room in the reply is replaced in the next round.
                        .thenCompose(written ->
                                there.reply.getLeftOut() > 0 ? overwrite(op, value, ttl) : completedFuture(written)));
    }

    static Call<Found> put(Found seen, ByteString value, Duration ttl) {
        return call("put", seen.key(), op -> store(op, value, context(op, seen), millis(op, ttl)));
    }

    static Call<Found> add(String key, ByteString value, Duration ttl) {
        return call("add", key, op -> store(op, value, ByteString.EMPTY, millis(op, ttl)));
    }

    private static CompletableFuture<Found> store(Operation op, ByteString value, ByteString context, long ttl) {
        return op.write(Methods.PUT, putRequest(op, value, context, ttl)).thenApply(reply -> written(op, value, reply));
    }

    private static Kv.PutRequest putRequest(Operation op, ByteString value, ByteString context, long ttl) {
        return Kv.PutRequest.newBuilder()
                .setBucket(op.bucket.name())
                .setBucketVersion(op.policy())
                .setKey(Keys.toWire(op.key))
                .setValue(value)
                .setContext(context)
                .setTtlMs(ttl)
                .setOpId(newId())
                .build();
    }

    private static Found written(Operation op, ByteString value, Kv.PutResponse reply) {
        var version = Kv.Version.newBuilder().setValue(value);
        var there = Kv.GetResponse.newBuilder().addVersions(version).setContext(reply.getContext());
        return Reads.found(op, op.key, there.setInfo(reply.getInfo()).build());
    }

    static Call<Void> delete(String key) {
        return call("delete", key, op -> remove(op, ByteString.EMPTY));
    }

    static Call<Void> delete(Found seen) {
        // Without a context nothing was ever there.
        return call(
                "delete",
                seen.key(),
                op -> context(op, seen).isEmpty() ? completedFuture(null) : remove(op, context(op, seen)));
    }

    private static CompletableFuture<Void> remove(Operation op, ByteString context) {
        var request = Kv.DeleteRequest.newBuilder()
                .setBucket(op.bucket.name())
                .setBucketVersion(op.policy())
                .setKey(Keys.toWire(op.key))
                .setContext(context)
                .setForce(context.isEmpty())
                .setOpId(newId());
        return op.write(Methods.DELETE, request.build())
                .thenAccept(reply -> op.learn(reply.getInfo()))
                .exceptionallyCompose(
                        error -> has(error, "KEY_NOT_FOUND") ? completedFuture(null) : failedFuture(error));
    }

    static Call<Found> update(String key, Function<Found, ByteString> merge, Duration ttl) {
        return call("update", key, op -> {
            // The pauses make two who merge one key part company.
            var merging = new Merging(op, merge, millis(op, ttl), new Backoff(10, 1000));
            return Reads.read(op).thenCompose(there -> merging.round(1, there));
        });
    }

    private record Merging(Operation op, Function<Found, ByteString> merge, long ttl, Backoff backoff) {
        CompletableFuture<Found> round(int number, Found there) {
            if (there.reply.hasTyped()) {
                throw op.invalid("the key holds a value of a data type, which needs no merging");
            }
            ByteString value = merge.apply(there);
            op.renew();
            return store(op, value, there.reply.getContext(), ttl)
                    // Others have added values up to the limit meanwhile. Replacing them makes room.
                    .exceptionallyCompose(error -> has(error, "TOO_MANY_SIBLINGS") && number < ROUNDS_MAX
                            ? completedFuture(null)
                            : failedFuture(error))
                    .thenCompose(written -> check(number, written));
        }

        /** What was written is null if the round was refused. */
        private CompletableFuture<Found> check(int number, Found written) {
            op.renew();
            return Reads.read(op)
                    .handle((there, error) -> {
                        if (error != null) {
                            return written == null
                                    ? CompletableFuture.<Found>failedFuture(error)
                                    : completedFuture(written);
                        }
                        if (written != null && (number == ROUNDS_MAX || there.count() <= 1)) {
                            return completedFuture(there);
                        }
                        return op.pause(backoff.nextNanos()).thenCompose(paused -> round(number + 1, there));
                    })
                    .thenCompose(next -> next);
        }
    }

    // --- Only if nothing else is there

    static Call<Found> create(String key, ByteString value, Duration ttl) {
        return call("create", key, op -> putIf(op, value, ByteString.EMPTY, ttl));
    }

    static Call<Found> replace(Found seen, ByteString value, Duration ttl) {
        return call("replace", seen.key(), op -> putIf(op, value, context(op, seen), ttl));
    }

    static Call<Found> touch(Found seen, Duration ttl) {
        return call("touch", seen.key(), op -> {
            if (seen.isAbsent()) {
                throw new ConflictException(seen, op.details("CONFLICT", ""));
            }
            return putIf(op, seen.only(), context(op, seen), ttl);
        });
    }

    private static CompletableFuture<Found> putIf(Operation op, ByteString value, ByteString context, Duration ttl) {
        var request = Kv.PutIfRequest.newBuilder().setPut(putRequest(op, value, context, millis(op, ttl)));
        return op.write(Methods.PUT_IF, request.build()).thenApply(reply -> {
            if (!reply.hasWritten()) {
                throw new ConflictException(Reads.found(op, op.key, reply.getThere()), op.details("CONFLICT", op.node));
            }
            return written(op, value, reply.getWritten());
        });
    }

    // --- Data types

    /** {@code again} is the failure of the call that this one repeats, or null. */
    static Call<Long> count(String key, long by, DynamoException again) {
        return call("counter_add", key, op -> {
            op.id = again == null || again.details.id().isEmpty() ? newId() : again.details.id();
            // Nodes of older releases do not tell the value.
            return change(op, updateRequest(op).setOpId(op.id).setIncrement(by).setReturnValue(true))
                    .thenCompose(reply -> reply.hasTyped()
                            ? completedFuture(reply.getTyped())
                            : Reads.read(op).thenApply(there -> there.reply.getTyped()))
                    .thenApply(Kv.TypedValue::getCounter);
        });
    }

    static Call<Void> addMembers(String key, String... members) {
        var set = Kv.SetUpdate.newBuilder().addAllAdd(toWire(members));
        return call(
                "set_add",
                key,
                op -> members.length == 0
                        ? completedFuture(null)
                        : change(op, updateRequest(op).setSet(set)).thenApply(reply -> null));
    }

    static Call<Void> removeMembers(String key, String... members) {
        var set = Kv.SetUpdate.newBuilder().addAllRemove(toWire(members));
        return call(
                "set_remove",
                key,
                op -> Reads.read(op).thenCompose(there -> {
                    if (!there.reply.hasTyped() || members.length == 0) {
                        return completedFuture(null);
                    }
                    return change(op, updateRequest(op).setSet(set).setContext(there.reply.getContext()))
                            .thenApply(reply -> null);
                }));
    }

    private static List<ByteString> toWire(String... members) {
        return Stream.of(members).map(Keys::toWire).toList();
    }

    private static Kv.UpdateRequest.Builder updateRequest(Operation op) {
        return Kv.UpdateRequest.newBuilder()
                .setBucket(op.bucket.name())
                .setBucketVersion(op.policy())
                .setKey(Keys.toWire(op.key))
                .setOpId(newId());
    }

    private static CompletableFuture<Kv.UpdateResponse> change(Operation op, Kv.UpdateRequest.Builder request) {
        return op.write(Methods.UPDATE, request.build()).thenApply(reply -> {
            op.learn(reply.getInfo());
            return reply;
        });
    }

    static Call<Void> ensureBucket(Policy policy, Duration ttl) {
        var conflict = Kv.EnsureBucketRequest.Conflict.valueOf("CONFLICT_" + policy.name());
        return call("ensure_bucket", "", op -> {
            var request = Kv.EnsureBucketRequest.newBuilder()
                    .setBucket(op.bucket.name())
                    .setConflict(conflict)
                    .setTtlMs(millis(op, ttl));
            return op.write(Methods.ENSURE_BUCKET, request.build()).thenApply(reply -> null);
        });
    }

    // --- What they share

    private static ByteString context(Operation op, Found seen) {
        if (!seen.bucket().equals(op.bucket.name())) {
            throw op.invalid("this was found in another bucket, " + seen.bucket());
        }
        return seen.reply.getContext();
    }

    private static long millis(Operation op, Duration ttl) {
        if (ttl == null) {
            return 0;
        }
        if (ttl.isNegative() || ttl.isZero() || ttl.compareTo(TTL_MAX) > 0) {
            throw op.invalid(
                    "the time to live is " + ttl + "; it must be more than 0, and is left out for values that stay");
        }
        return Math.max(1, ttl.toMillis());
    }

    /** All attempts of a write repeat it, so that it counts once. */
    private static ByteString newId() {
        byte[] id = new byte[16];
        RANDOM.nextBytes(id);
        return ByteString.copyFrom(id);
    }

    private static boolean has(Throwable error, String reason) {
        return Threads.cause(error) instanceof DynamoException ours
                && ours.reason().equals(reason);
    }
}
