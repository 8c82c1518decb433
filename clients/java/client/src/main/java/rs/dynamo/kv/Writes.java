package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.protobuf.ByteString;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import rs.dynamo.kv.Bucket.Call;
import rs.dynamo.kv.internal.Kv;

/** The calls that write plain values or bucket policies. A null TTL selects the bucket's TTL. */
final class Writes {
    private static final String TTL_MISMATCH = "bucket %1$s keeps its TTL (%2$s), which differs from the requested TTL"
            + " (%3$s); to change it, run `dynamoctl bucket set %1$s --ttl %3$s`";
    private static final SecureRandom RANDOM = new SecureRandom();

    private Writes() {}

    static <T> Call<T> call(String name, String key, Function<Operation, CompletableFuture<T>> steps) {
        return new Call<>(name, Objects.requireNonNull(key, "key"), true, steps);
    }

    // --- Plain values

    static Call<Found> put(String key, ByteString value, Duration ttl) {
        return call("put", key, op -> overwrite(op, value, Expiry.toMillis(op, ttl)));
    }

    /** Replaces all values of the operation's key. */
    static CompletableFuture<Found> overwrite(Operation op, ByteString value, long ttl) {
        var put = putRequest(op, value, ByteString.EMPTY, ttl);
        var overwrite = Kv.OverwriteRequest.newBuilder();
        op.bucket.quorum().applyToRead(overwrite::setR, overwrite::setPr);
        Function<Kv.Attempt, Kv.OverwriteRequest> request =
                attempt -> overwrite.setPut(put.setAttempt(attempt)).build();
        return op.write(Methods.OVERWRITE, new RetryAge(), request).thenApply(reply -> written(op, value, reply));
    }

    static Call<Found> put(Found seen, ByteString value, Duration ttl) {
        return call("put", seen.key(), op -> store(op, value, context(op, seen), Expiry.toMillis(op, ttl)));
    }

    static Call<Found> add(String key, ByteString value, Duration ttl) {
        return call("add", key, op -> store(op, value, ByteString.EMPTY, Expiry.toMillis(op, ttl)));
    }

    private static CompletableFuture<Found> store(Operation op, ByteString value, ByteString context, long ttl) {
        return store(op, putRequest(op, value, context, ttl));
    }

    static CompletableFuture<Found> store(Operation op, Kv.PutRequest.Builder put) {
        Function<Kv.Attempt, Kv.PutRequest> request =
                attempt -> put.setAttempt(attempt).build();
        return op.write(Methods.PUT, new RetryAge(), request).thenApply(reply -> written(op, put.getValue(), reply));
    }

    static Kv.PutRequest.Builder putRequest(Operation op, ByteString value, ByteString context, long ttl) {
        return putRequest(op, op.key, value, context, ttl);
    }

    static Kv.PutRequest.Builder putRequest(Operation op, String key, ByteString value, ByteString context, long ttl) {
        var request = Kv.PutRequest.newBuilder();
        op.bucket.quorum().applyToWrite(request::setW, request::setPw, request::setDw);
        return request.setBucket(op.bucket.name())
                .setBucketVersion(op.policyVersion())
                .setKey(Keys.toWire(key))
                .setValue(value)
                .setContext(context)
                .setTtlMs(ttl)
                .setOpId(newId());
    }

    private static Found written(Operation op, ByteString value, Kv.PutResponse reply) {
        var version = Kv.Version.newBuilder().setValue(value);
        var found = Kv.GetResponse.newBuilder()
                .addVersions(version)
                .setContext(reply.getContext())
                .setInfo(reply.getInfo());
        op.recordVersions(reply.getInfo());
        return new Found(op.bucket.name(), op.key, found.build(), true);
    }

    static Call<Void> delete(String key) {
        return call("delete", key, op -> remove(op, ByteString.EMPTY));
    }

    static Call<Void> delete(Found seen) {
        // An empty context means that the key never existed.
        return call(
                "delete",
                seen.key(),
                op -> context(op, seen).isEmpty() ? completedFuture(null) : remove(op, context(op, seen)));
    }

    /** Builds a delete request. An empty context deletes all current values. */
    static Kv.DeleteRequest.Builder deleteRequest(Operation op, String key, ByteString context) {
        var request = Kv.DeleteRequest.newBuilder()
                .setBucket(op.bucket.name())
                .setBucketVersion(op.policyVersion())
                .setKey(Keys.toWire(key))
                .setContext(context)
                .setForce(context.isEmpty())
                .setOpId(newId());
        op.bucket.quorum().applyToWrite(request::setW, request::setPw, request::setDw);
        return request;
    }

    private static CompletableFuture<Void> remove(Operation op, ByteString context) {
        var delete = deleteRequest(op, op.key, context);
        Function<Kv.Attempt, Kv.DeleteRequest> request =
                attempt -> delete.setAttempt(attempt).build();
        return op.write(Methods.DELETE, new RetryAge(), request)
                .thenAccept(reply -> op.recordVersions(reply.getInfo()))
                .exceptionallyCompose(
                        error -> hasReason(error, "KEY_NOT_FOUND") ? completedFuture(null) : failedFuture(error));
    }

    // --- Conditional writes

    static Call<Found> create(String key, ByteString value, Duration ttl) {
        return call("create", key, op -> putIf(op, putRequest(op, value, ByteString.EMPTY, Expiry.toMillis(op, ttl))));
    }

    static Call<Found> replace(Found seen, ByteString value, Duration ttl) {
        return call(
                "replace",
                seen.key(),
                op -> putIf(op, putRequest(op, value, context(op, seen), Expiry.toMillis(op, ttl))));
    }

    static CompletableFuture<Found> putIf(Operation op, Kv.PutRequest.Builder put) {
        Function<Kv.Attempt, Kv.PutIfRequest> request = attempt ->
                Kv.PutIfRequest.newBuilder().setPut(put.setAttempt(attempt)).build();
        return op.write(Methods.PUT_IF, new RetryAge(), request).thenApply(reply -> {
            if (!reply.hasWritten()) {
                throw conflict(op, reply.getThere());
            }
            return written(op, put.getValue(), reply.getWritten());
        });
    }

    static Call<Found> deleteIf(Found seen) {
        return call("delete_if", seen.key(), op -> {
            var delete = deleteRequest(op, op.key, context(op, seen)).setForce(false);
            if (seen.isAbsent()) {
                throw new ConflictException(seen, op.details("CONFLICT", ""));
            }
            Function<Kv.Attempt, Kv.DeleteIfRequest> request = attempt -> Kv.DeleteIfRequest.newBuilder()
                    .setDelete(delete.setAttempt(attempt))
                    .build();
            return op.write(Methods.DELETE_IF, new RetryAge(), request).thenApply(reply -> {
                if (!reply.hasWritten()) {
                    throw conflict(op, reply.getThere());
                }
                var absent = Kv.GetResponse.newBuilder()
                        .setContext(reply.getWritten().getContext())
                        .setInfo(reply.getWritten().getInfo());
                return Reads.found(op, op.key, absent.build());
            });
        });
    }

    private static ConflictException conflict(Operation op, Kv.GetResponse current) {
        return new ConflictException(Reads.found(op, op.key, current), op.details("CONFLICT", op.node));
    }

    // --- Buckets

    static Call<Void> ensureBucket(Policy policy, Duration ttl) {
        var conflict = Kv.EnsureBucketRequest.Conflict.valueOf("CONFLICT_" + policy.name());
        return call("ensure_bucket", "", op -> {
            var request = Kv.EnsureBucketRequest.newBuilder()
                    .setBucket(op.bucket.name())
                    .setConflict(conflict)
                    .setTtlMs(Expiry.toMillis(op, ttl));
            return op.send(Methods.ENSURE_BUCKET, request.build()).thenAccept(reply -> {
                if (!reply.hasTtlMs()) {
                    op.recordOutcome(Outcome.UNKNOWN);
                    throw new InvalidException(
                            Failure.NODE_TOO_OLD + "its response lacks the bucket's TTL",
                            op.details(Failure.OLDER_RELEASE, op.node));
                }
                if (reply.getTtlMs() != request.getTtlMs()) {
                    Log.warn(TTL_MISMATCH.formatted(
                            op.bucket.name(), formatTtl(reply.getTtlMs()), formatTtl(request.getTtlMs())));
                }
            });
        });
    }

    /** Formats a TTL as an argument of dynamoctl's {@code --ttl}. */
    private static String formatTtl(long millis) {
        return millis == 0 ? "never" : millis % 1000 == 0 ? millis / 1000 + "s" : millis + "ms";
    }

    // --- Shared helpers

    static ByteString context(Operation op, Found seen) {
        if (!seen.bucket().equals(op.bucket.name())) {
            throw op.invalid("the value was read from another bucket: " + seen.bucket());
        }
        return seen.reply.getContext();
    }

    /** Returns a new idempotency key. All attempts of a write send the same key, so that nodes can deduplicate. */
    static ByteString newId() {
        byte[] id = new byte[16];
        RANDOM.nextBytes(id);
        return ByteString.copyFrom(id);
    }

    static boolean hasReason(Throwable error, String reason) {
        return Threads.cause(error) instanceof DynamoException dynamoError
                && dynamoError.reason().equals(reason);
    }
}
