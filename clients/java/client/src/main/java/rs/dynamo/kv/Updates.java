package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import rs.dynamo.kv.Bucket.Call;
import rs.dynamo.kv.internal.Kv;

/** The read-modify-write calls: {@code update}, {@code touch} and {@code getAndTouch}. */
final class Updates {
    /** Rounds of merging siblings. The next update merges any that remain. */
    private static final int MERGE_ROUNDS_MAX = 8;
    /** Rounds of a compare-and-swap loop. A round is lost only if another writer succeeds. */
    private static final int SWAP_ROUNDS_MAX = 32;
    /** Any key returns the bucket's rules. An unused key avoids transferring a value. */
    private static final ByteString RULES_KEY = ByteString.copyFrom(new byte[1]);

    private final Operation op;
    /** Pauses between rounds, so that concurrent writers spread out. */
    private final Backoff backoff = new Backoff(10, 500);
    /** The expiry to keep, in Unix milliseconds; 0: none. */
    private long expiry;

    /** Computes a write from a read. Null ends a compare-and-swap loop without a write. */
    private interface Plan extends Function<Found, Kv.PutRequest.Builder> {}

    private Updates(Operation op) {
        this.op = op;
    }

    static Call<Found> update(String key, Function<Found, ByteString> merge, Duration ttl) {
        return Writes.call("update", key, op -> {
            long ttlMs = Writes.millis(op, ttl);
            return Reads.read(op).thenCompose(first -> new Updates(op).update(first, merge, ttlMs));
        });
    }

    static Call<Found> touch(Found seen, Duration ttl) {
        return Writes.call("touch", seen.key(), op -> new Updates(op).touch(seen, Writes.millis(op, ttl)));
    }

    /** A concurrent write counts as the renewal; a concurrent delete wins. */
    static Call<Found> getAndTouch(String key, Duration ttl) {
        Objects.requireNonNull(ttl, "ttl");
        return Writes.call("get_and_touch", key, op -> {
            long ttlMs = Writes.millis(op, ttl);
            return Reads.read(op)
                    .thenCompose(found -> {
                        if (found.reply.hasTyped()) {
                            throw op.invalid("the key holds a value of a data type, which cannot be touched");
                        }
                        return found.deleted() ? completedFuture(found) : new Updates(op).touch(found, ttlMs);
                    })
                    .exceptionallyCompose(error -> Threads.cause(error) instanceof ConflictException conflict
                            ? completedFuture(conflict.there())
                            : failedFuture(error))
                    .thenApply(found -> found.deleted()
                            ? new Found(
                                    found.bucket(),
                                    key,
                                    found.reply.toBuilder().clearVersions().build())
                            : found);
        });
    }

    private CompletableFuture<Found> update(Found first, Function<Found, ByteString> merge, long ttlMs) {
        // A bucket without a policy keeps siblings and has no default TTL.
        boolean hasPolicy = first.reply.getInfo().getBucketVersion() != 0;
        return (hasPolicy ? isLww() : completedFuture(false))
                .thenCompose(lww -> {
                    Plan merged = there -> {
                        if (there.reply.hasTyped()) {
                            throw op.invalid("the key holds a value of a data type, which needs no merging");
                        }
                        expiry = ttlMs > 0 ? 0 : latestExpiry(lww ? there : first);
                        ByteString value = merge.apply(there);
                        op.renew();
                        return Writes.putRequest(op, value, there.reply.getContext(), ttlMs)
                                .setExpiresAtMs(!hasPolicy && there.isPresent() ? expiry : 0);
                    };
                    return lww ? swap(1, first, merged) : mergeSiblings(1, first, merged);
                })
                .thenCompose(written ->
                        hasPolicy && written.expiresAt().isEmpty() ? restoreExpiry(written) : completedFuture(written));
    }

    private CompletableFuture<Found> touch(Found seen, long ttlMs) {
        if (seen.isAbsent()) {
            throw new ConflictException(seen, op.details("CONFLICT", ""));
        }
        var request = Writes.putRequest(op, seen.only(), Writes.context(op, seen), ttlMs);
        if (ttlMs > 0) {
            return Writes.putIf(op, request);
        }
        // The result of a write does not include the expiry.
        return (seen.expiresAt().isPresent() ? completedFuture(seen) : Reads.read(op))
                .thenCompose(read -> {
                    expiry = latestExpiry(read);
                    return Writes.putIf(op, request);
                })
                .thenCompose(this::restoreExpiry);
    }

    private CompletableFuture<Boolean> isLww() {
        var request = Kv.ReplicaGetRequest.newBuilder()
                .setBucket(op.bucket.name())
                .setKey(RULES_KEY)
                .setBucketVersion(op.policy());
        return op.send(Methods.REPLICA_GET, request.build())
                .thenApply(reply -> reply.getRules().getLastWriteWins());
    }

    /** Writes the merged value and reads again, until one value is left. */
    private CompletableFuture<Found> mergeSiblings(int round, Found there, Plan merged) {
        return Writes.store(op, merged.apply(there))
                // Concurrent writers have reached the sibling limit. The next round replaces their values.
                .exceptionallyCompose(error -> Writes.has(error, "TOO_MANY_SIBLINGS") && round < MERGE_ROUNDS_MAX
                        ? completedFuture(null)
                        : failedFuture(error))
                .thenCompose(written -> checkSiblings(round, written, merged));
    }

    /** {@code written} is null if the round's write was rejected. */
    private CompletableFuture<Found> checkSiblings(int round, Found written, Plan merged) {
        op.renew();
        return Reads.read(op)
                .handle((there, error) -> {
                    if (error != null) {
                        return written == null
                                ? CompletableFuture.<Found>failedFuture(error)
                                : completedFuture(written);
                    }
                    if (written != null && (round == MERGE_ROUNDS_MAX || there.count() <= 1)) {
                        return completedFuture(there);
                    }
                    return op.pause(backoff.nextNanos()).thenCompose(paused -> mergeSiblings(round + 1, there, merged));
                })
                .thenCompose(next -> next);
    }

    /** Runs a compare-and-swap loop. Completes with null if the plan makes no write. */
    private CompletableFuture<Found> swap(int round, Found there, Plan plan) {
        var request = plan.apply(there);
        if (request == null) {
            return completedFuture(null);
        }
        // A conditional write with the context of a deleted or expired value would be rejected.
        return Writes.putIf(op, there.isAbsent() ? request.clearContext() : request)
                .exceptionallyCompose(error -> {
                    if (!(Threads.cause(error) instanceof ConflictException) || round == SWAP_ROUNDS_MAX) {
                        return failedFuture(error);
                    }
                    return op.pause(backoff.nextNanos())
                            .thenCompose(paused -> readAgain())
                            .thenCompose(next -> swap(round + 1, next, plan));
                });
    }

    /**
     * Writes the expiry back if a write without a TTL has removed it, and returns the last write. The protocol does not
     * report a bucket's default TTL, so only a read shows whether one was applied.
     */
    private CompletableFuture<Found> restoreExpiry(Found written) {
        if (expiry == 0) {
            return completedFuture(written);
        }
        Plan restored = there ->
                there.reply.getVersionsCount() == 1 && there.expiresAt().isEmpty()
                        ? Writes.putRequest(op, there.reply.getVersions(0).getValue(), there.reply.getContext(), 0)
                                .setExpiresAtMs(expiry)
                        : null;
        return readAgain()
                .thenCompose(there -> swap(1, there, restored))
                .thenApply(last -> last == null ? written : last);
    }

    private CompletableFuture<Found> readAgain() {
        op.renew();
        return Reads.read(op);
    }

    /** Returns when the last sibling expires, in Unix milliseconds; 0 if there is none or one never expires. */
    private static long latestExpiry(Found found) {
        var expiries = found.reply.getVersionsList().stream()
                .mapToLong(Kv.Version::getExpiresAtMs)
                .summaryStatistics();
        return expiries.getCount() > 0 && expiries.getMin() > 0 ? expiries.getMax() : 0;
    }
}
