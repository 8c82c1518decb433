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

/**
 * The read-modify-write calls: {@code update}, {@code updateAtomic}, {@code touch} and {@code getAndTouch}.
 */
final class Updates {
    /** Rounds of merging siblings. The next update merges any that remain. */
    private static final int MERGE_ROUNDS_MAX = 8;

    /** The {@code expires_at_ms} of a value that never expires, even in a bucket with a TTL: 2^64 - 1. */
    private static final long NO_EXPIRY_MS = -1;

    private final Operation op;
    /** Pauses between rounds of merging, so that concurrent writers spread out. */
    private final Backoff backoff = new Backoff(10, 500);
    /** Paces the rounds of a compare-and-swap loop. */
    private final ConflictBackoff conflictBackoff;
    /** The expiry to keep, in Unix milliseconds, or 0 for none. */
    private long expiresAtMs;

    /** Computes a write from a read. In a compare-and-swap loop, null ends the loop without a write. */
    private interface Plan extends Function<Found, Kv.PutRequest.Builder> {}

    private Updates(Operation op) {
        this.op = op;
        conflictBackoff = new ConflictBackoff(op.bucket.timeout());
    }

    static Call<Found> update(String key, Function<Found, ByteString> merge, Expiry expiry) {
        return Writes.call("update", key, op -> {
            var millis = expiry.toMillis(op);
            return Reads.read(op).thenCompose(first -> new Updates(op).update(first, merge, millis));
        });
    }

    static Call<Found> updateAtomic(String key, Function<Found, ByteString> modify, Expiry expiry) {
        return Writes.call("update_atomic", key, op -> {
            var updates = new Updates(op);
            Plan plan = updates.plan(modify, expiry.toMillis(op), true);
            return Reads.readLinearizable(op).thenCompose(first -> updates.swap(first, plan, false));
        });
    }

    /** Replaces a value unless it is absent, or was deleted concurrently with its last write. */
    static Call<Boolean> putIfPresent(String key, ByteString value, Duration ttl) {
        return Writes.call("put_if_present", key, op -> {
            var updates = new Updates(op);
            Plan replace = updates.plan(found -> value, new Expiry(ttl, null).toMillis(op), true);
            Plan plan = found -> found.isPresent() && !found.deleted() ? replace.apply(found) : null;
            return Reads.readLinearizable(op)
                    .thenCompose(first -> updates.swap(first, plan, false))
                    .thenApply(Objects::nonNull);
        });
    }

    static Call<Found> touch(Found seen, Duration ttl) {
        return Writes.call("touch", seen.key(), op -> new Updates(op).touch(seen, Expiry.toMillis(op, ttl)));
    }

    /** A concurrent write counts as the renewal; a concurrent delete wins. */
    static Call<Found> getAndTouch(String key, Duration ttl, double tolerance) {
        Objects.requireNonNull(ttl, "ttl");
        return Writes.call("get_and_touch", key, op -> {
            long ttlMs = Expiry.toMillis(op, ttl);
            if (!(tolerance >= 0 && tolerance < 1)) {
                throw op.invalid("the tolerance must be at least 0 and less than 1, but is " + tolerance);
            }
            long toleranceMs = Math.min((long) (ttlMs * tolerance), ttlMs - 1);
            return touchAtNode(op, ttlMs, toleranceMs)
                    .thenApply(found -> found.deleted()
                            ? new Found(
                                    found.bucket(),
                                    key,
                                    found.reply.toBuilder().clearVersions().build())
                            : found);
        });
    }

    private static CompletableFuture<Found> touchAtNode(Operation op, long ttlMs, long toleranceMs) {
        var request = Kv.GetAndTouchRequest.newBuilder()
                .setGet(Reads.singleRequest(op, op.key))
                .setTtlMs(ttlMs)
                .setToleranceMs(toleranceMs);
        op.bucket.quorum().applyToWrite(request::setW, request::setPw, request::setDw);
        return op.send(Methods.GET_AND_TOUCH, request.build())
                .thenApply(reply -> checkTouchable(op, Reads.found(op, op.key, reply)));
    }

    /** Returns {@code found}, unless it is a CRDT or has siblings that differ. */
    private static Found checkTouchable(Operation op, Found found) {
        if (found.reply.hasTyped()) {
            throw op.invalid("the key holds a CRDT, which cannot be touched");
        }
        if (found.isPresent() && !found.deleted()) {
            try {
                found.singleValue();
            } catch (InvalidException siblings) {
                throw op.invalid(siblings.problem);
            }
        }
        return found;
    }

    private CompletableFuture<Found> update(Found first, Function<Found, ByteString> merge, Expiry.Millis millis) {
        // A bucket without a policy keeps siblings.
        boolean hasPolicy = first.reply.getInfo().getBucketVersion() != 0;
        return (hasPolicy ? isLww() : completedFuture(false)).thenCompose(lww -> {
            Plan merged = plan(merge, millis, lww);
            return lww ? swap(first, merged, true) : mergeSiblings(1, first, merged);
        });
    }

    private Plan plan(Function<Found, ByteString> function, Expiry.Millis millis, boolean isConditional) {
        return found -> {
            if (found.reply.hasTyped()) {
                throw op.invalid("the key holds a CRDT, not a plain value; use counter(), set() or a similar handle");
            }
            // A concurrent sibling without an expiry must not erase the expiry that an earlier round read.
            long latest = latestExpiry(found);
            if (isConditional || latest > 0) {
                expiresAtMs = latest;
            }
            ByteString value = function.apply(found);
            op.restartTimeout();
            var request = Writes.putRequest(op, value, found.reply.getContext(), millis.ttl());
            if (millis.initialTtl() > 0) {
                return found.isAbsent()
                        ? request.setTtlMs(millis.initialTtl())
                        : request.setExpiresAtMs(expiresAtMs == 0 ? NO_EXPIRY_MS : expiresAtMs);
            }
            return millis.ttl() > 0 ? request : request.setDefaultExpiresAtMs(expiresAtMs);
        };
    }

    private CompletableFuture<Found> touch(Found seen, long ttlMs) {
        if (seen.isAbsent()) {
            throw new ConflictException(seen, op.details("CONFLICT", ""));
        }
        var request = Writes.putRequest(op, seen.singleValue(), Writes.context(op, seen), ttlMs);
        if (ttlMs > 0) {
            return Writes.putIf(op, request);
        }
        // The result of a write does not include the expiry, and a stale replica may have an older one.
        return (seen.isWriteResult ? Reads.readMajority(op) : completedFuture(seen))
                .thenCompose(read -> Writes.putIf(op, request.setDefaultExpiresAtMs(latestExpiry(read))));
    }

    private CompletableFuture<Boolean> isLww() {
        // The response for any key includes the bucket's rules.
        var request = Kv.ReplicaGetRequest.newBuilder()
                .setBucket(op.bucket.name())
                .setKey(Keys.toWire(Reads.PROBE_KEY))
                .setBucketVersion(op.policyVersion());
        return op.send(Methods.REPLICA_GET, request.build())
                .thenApply(reply -> reply.getRules().getLastWriteWins());
    }

    /** Writes the merged value and reads again, until one value is left. */
    private CompletableFuture<Found> mergeSiblings(int round, Found found, Plan merged) {
        return Writes.store(op, merged.apply(found))
                // Concurrent writers have reached the sibling limit. The next round replaces their values.
                .exceptionallyCompose(error -> Writes.hasReason(error, "TOO_MANY_SIBLINGS") && round < MERGE_ROUNDS_MAX
                        ? completedFuture(null)
                        : failedFuture(error))
                .thenCompose(written -> checkSiblings(round, written, merged));
    }

    /** {@code written} is null if the round's write was rejected. */
    private CompletableFuture<Found> checkSiblings(int round, Found written, Plan merged) {
        op.restartTimeout();
        return Reads.read(op)
                .handle((found, error) -> {
                    if (error != null) {
                        return written == null
                                ? CompletableFuture.<Found>failedFuture(error)
                                : completedFuture(written);
                    }
                    if (written != null && (round == MERGE_ROUNDS_MAX || found.count() <= 1)) {
                        return completedFuture(found);
                    }
                    return op.pause(backoff.nextNanos()).thenCompose(paused -> mergeSiblings(round + 1, found, merged));
                })
                .thenCompose(next -> next);
    }

    /**
     * Runs a compare-and-swap loop. Unless {@code readsAgain}, each round starts from the previous
     * conflict's current value.
     */
    private CompletableFuture<Found> swap(Found found, Plan plan, boolean readsAgain) {
        var request = plan.apply(found);
        if (request == null) {
            return completedFuture(null);
        }
        // An empty context is the condition that the key has no value.
        return Writes.putIf(op, found.isAbsent() ? request.clearContext() : request)
                .exceptionallyCompose(error -> {
                    if (!(Threads.cause(error) instanceof ConflictException conflict)) {
                        return failedFuture(error);
                    }
                    var pause = conflictBackoff.onConflict(System.nanoTime());
                    if (pause.isEmpty()) {
                        return failedFuture(error);
                    }
                    return op.pause(pause.getAsLong())
                            .thenCompose(paused -> readsAgain ? readAgain() : completedFuture(conflict.current()))
                            .thenCompose(next -> swap(next, plan, readsAgain));
                });
    }

    private CompletableFuture<Found> readAgain() {
        op.restartTimeout();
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
