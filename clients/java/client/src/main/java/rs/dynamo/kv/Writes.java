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
    private static final Duration TTL_MAX = Duration.ofSeconds(1_000_000_000_000L);
    private static final SecureRandom RANDOM = new SecureRandom();

    private Writes() {}

    static <T> Call<T> call(String name, String key, Function<Operation, CompletableFuture<T>> steps) {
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
        return store(op, putRequest(op, value, context, ttl));
    }

    static CompletableFuture<Found> store(Operation op, Kv.PutRequest.Builder put) {
        return op.write(Methods.PUT, put.build()).thenApply(reply -> written(op, put.getValue(), reply));
    }

    static Kv.PutRequest.Builder putRequest(Operation op, ByteString value, ByteString context, long ttl) {
        var request = Kv.PutRequest.newBuilder();
        op.bucket.quorum().applyToWrite(request::setW, request::setPw, request::setDw);
        return request.setBucket(op.bucket.name())
                .setBucketVersion(op.policy())
                .setKey(Keys.toWire(op.key))
                .setValue(value)
                .setContext(context)
                .setTtlMs(ttl)
                .setOpId(newId());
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
        op.bucket.quorum().applyToWrite(request::setW, request::setPw, request::setDw);
        return op.write(Methods.DELETE, request.build())
                .thenAccept(reply -> op.learn(reply.getInfo()))
                .exceptionallyCompose(
                        error -> has(error, "KEY_NOT_FOUND") ? completedFuture(null) : failedFuture(error));
    }

    // --- Only if nothing else is there

    static Call<Found> create(String key, ByteString value, Duration ttl) {
        return call("create", key, op -> putIf(op, putRequest(op, value, ByteString.EMPTY, millis(op, ttl))));
    }

    static Call<Found> replace(Found seen, ByteString value, Duration ttl) {
        return call("replace", seen.key(), op -> putIf(op, putRequest(op, value, context(op, seen), millis(op, ttl))));
    }

    static CompletableFuture<Found> putIf(Operation op, Kv.PutRequest.Builder put) {
        return op.write(Methods.PUT_IF, Kv.PutIfRequest.newBuilder().setPut(put).build())
                .thenApply(reply -> {
                    if (!reply.hasWritten()) {
                        throw new ConflictException(
                                Reads.found(op, op.key, reply.getThere()), op.details("CONFLICT", op.node));
                    }
                    return written(op, put.getValue(), reply.getWritten());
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
                op -> members.length == 0
                        ? completedFuture(null)
                        : Reads.readTyped(op, Kv.TypedValue.ValueCase.SET).thenCompose(there -> {
                            if (there.isAbsent()) {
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
        var request = Kv.UpdateRequest.newBuilder();
        op.bucket.quorum().applyToWrite(request::setW, request::setPw, request::setDw);
        return request.setBucket(op.bucket.name())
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

    static ByteString context(Operation op, Found seen) {
        if (!seen.bucket().equals(op.bucket.name())) {
            throw op.invalid("this was found in another bucket, " + seen.bucket());
        }
        return seen.reply.getContext();
    }

    static long millis(Operation op, Duration ttl) {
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

    static boolean has(Throwable error, String reason) {
        return Threads.cause(error) instanceof DynamoException ours
                && ours.reason().equals(reason);
    }
}
