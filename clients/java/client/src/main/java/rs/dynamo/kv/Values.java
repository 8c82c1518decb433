package rs.dynamo.kv;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.List;
import java.util.function.Function;
import rs.dynamo.kv.Bucket.Call;

/**
 * The operations on plain values, shared by {@link Client} and {@link AsyncClient}.
 *
 * <p>A value is text or bytes, and expires after {@code ttl}. If the TTL is omitted or null, the bucket's TTL applies.
 * Each write returns the version that it wrote, which a later {@code put}, {@code replace} or {@code delete} can
 * supersede.
 *
 * <p>The conditional writes ({@code create}, {@code replace}, {@code touch}, {@code deleteIf} and
 * {@code updateAtomic}) need a majority of the key's primaries. They are linearizable if the key is written
 * only conditionally.
 *
 * @param <R> a {@link Found}, or a future of one
 */
public abstract sealed class Values<R> permits Client, AsyncClient {
    final Bucket bucket;

    Values(Bucket bucket) {
        this.bucket = bucket;
    }

    abstract R run(Call<Found> call);

    /** Reads a key, which may be absent. */
    public R get(String key) {
        return run(Reads.get(key));
    }

    /**
     * Like {@link #get}, but returns the latest conditional write of the key that has taken effect, and its
     * {@link Found#fencingToken}. Needs a majority of the key's primaries, and ignores the read quorums.
     */
    public R getLinearizable(String key) {
        return run(Reads.getLinearizable(key));
    }

    /** Replaces the key's current values. */
    public R put(String key, String value) {
        return run(Writes.put(key, ByteString.copyFromUtf8(value), null));
    }

    public R put(String key, String value, Duration ttl) {
        return run(Writes.put(key, ByteString.copyFromUtf8(value), ttl));
    }

    public R put(String key, byte[] value) {
        return run(Writes.put(key, ByteString.copyFrom(value), null));
    }

    public R put(String key, byte[] value, Duration ttl) {
        return run(Writes.put(key, ByteString.copyFrom(value), ttl));
    }

    /** Replaces exactly the versions in {@code seen}. Versions written since then remain as siblings. */
    public R put(Found seen, String value) {
        return run(Writes.put(seen, ByteString.copyFromUtf8(value), null));
    }

    public R put(Found seen, String value, Duration ttl) {
        return run(Writes.put(seen, ByteString.copyFromUtf8(value), ttl));
    }

    public R put(Found seen, byte[] value) {
        return run(Writes.put(seen, ByteString.copyFrom(value), null));
    }

    public R put(Found seen, byte[] value, Duration ttl) {
        return run(Writes.put(seen, ByteString.copyFrom(value), ttl));
    }

    /** Writes without reading first, which saves a round trip. Existing values remain as siblings. */
    public R add(String key, String value) {
        return run(Writes.add(key, ByteString.copyFromUtf8(value), null));
    }

    public R add(String key, String value, Duration ttl) {
        return run(Writes.add(key, ByteString.copyFromUtf8(value), ttl));
    }

    public R add(String key, byte[] value) {
        return run(Writes.add(key, ByteString.copyFrom(value), null));
    }

    public R add(String key, byte[] value, Duration ttl) {
        return run(Writes.add(key, ByteString.copyFrom(value), ttl));
    }

    /** Writes if the key has no value, else fails with {@link ConflictException}. */
    public R create(String key, String value) {
        return run(Writes.create(key, ByteString.copyFromUtf8(value), null));
    }

    public R create(String key, String value, Duration ttl) {
        return run(Writes.create(key, ByteString.copyFromUtf8(value), ttl));
    }

    public R create(String key, byte[] value) {
        return run(Writes.create(key, ByteString.copyFrom(value), null));
    }

    public R create(String key, byte[] value, Duration ttl) {
        return run(Writes.create(key, ByteString.copyFrom(value), ttl));
    }

    /** Writes if the key is unchanged since {@code seen}, else fails with {@link ConflictException}. */
    public R replace(Found seen, String value) {
        return run(Writes.replace(seen, ByteString.copyFromUtf8(value), null));
    }

    public R replace(Found seen, String value, Duration ttl) {
        return run(Writes.replace(seen, ByteString.copyFromUtf8(value), ttl));
    }

    public R replace(Found seen, byte[] value) {
        return run(Writes.replace(seen, ByteString.copyFrom(value), null));
    }

    public R replace(Found seen, byte[] value, Duration ttl) {
        return run(Writes.replace(seen, ByteString.copyFrom(value), ttl));
    }

    /**
     * Deletes the key if it is unchanged since {@code seen}, else fails with {@link ConflictException}. If
     * {@code seen} is absent, fails in the same way and sends no request. The result is absent, and has the
     * delete's context and fencing token.
     */
    public R deleteIf(Found seen) {
        return run(Writes.deleteIf(seen));
    }

    /**
     * Sets a new TTL. Fails with {@link ConflictException} if the value is absent, or was changed or touched by another
     * caller. Without a TTL the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
     */
    public R touch(Found seen) {
        return touch(seen, null);
    }

    public R touch(Found seen, Duration ttl) {
        return run(Updates.touch(seen, ttl));
    }

    /**
     * Reads a key and renews its TTL, like Redis's {@code GETEX}. Concurrent calls all return the value. The result is
     * absent if the key is absent, has expired, or was deleted concurrently with its last write.
     */
    public R getAndTouch(String key, Duration ttl) {
        return getAndTouch(key, ttl, 0);
    }

    /**
     * Like {@link #getAndTouch(String, Duration)}, but skips the write while it would move the expiry by less than
     * {@code tolerance} times the TTL, so that most calls for a busy key only read. The value can expire that much
     * earlier. The tolerance must be at least 0 and less than 1; 0.01 suits sessions.
     */
    public R getAndTouch(String key, Duration ttl, double tolerance) {
        return run(Updates.getAndTouch(key, ttl, tolerance));
    }

    /**
     * Reads all values of a key, combines them with {@code merge}, and writes the result.
     *
     * <p>After a concurrent write, {@code merge} is called again with the current values, which can include
     * its own result. It must therefore be idempotent: a union is safe, a sum is not. For sums, use a counter
     * or {@link #updateAtomic(String, Function)}.
     *
     * <p>In an {@link Policy#LWW} bucket the write is conditional, and conflicts are retried for as long as in
     * {@link #updateAtomic(String, Function)}. Without a TTL the bucket's TTL restarts; if the bucket has none, the
     * value keeps its expiry.
     */
    public R update(String key, Function<List<byte[]>, byte[]> merge) {
        return update(key, merge, null);
    }

    public R update(String key, Function<List<byte[]>, byte[]> merge, Duration ttl) {
        return update(key, merge, ttl, null);
    }

    /**
     * Like {@link #update(String, Function)}, with at most one of two TTLs. {@code ttl} restarts with every update.
     * {@code initialTtl} applies only if the key is absent, and an existing value keeps its expiry. If that value has no
     * expiry, the bucket's TTL applies.
     */
    public R update(String key, Function<List<byte[]>, byte[]> merge, Duration ttl, Duration initialTtl) {
        return run(Updates.update(
                key, found -> ByteString.copyFrom(merge.apply(found.values())), new Expiry(ttl, initialTtl)));
    }

    /** Like {@link #update(String, Function)}, for text. */
    public R updateText(String key, Function<List<String>, String> merge) {
        return updateText(key, merge, null);
    }

    public R updateText(String key, Function<List<String>, String> merge, Duration ttl) {
        return updateText(key, merge, ttl, null);
    }

    public R updateText(String key, Function<List<String>, String> merge, Duration ttl, Duration initialTtl) {
        return run(Updates.update(
                key, found -> ByteString.copyFromUtf8(merge.apply(found.texts())), new Expiry(ttl, initialTtl)));
    }

    /**
     * Runs an atomic read-modify-write, in any bucket of plain values: reads with {@link #getLinearizable},
     * calls {@code modify} with the result, writes the new value conditionally, and returns the written
     * value. After a conflict, {@code modify} is called again with the current value. TTLs work as for
     * {@link #update(String, Function, Duration, Duration)}.
     *
     * <p>Conflicts are retried for 30 s from the first one, or for the client's timeout if that is longer. Then
     * the call fails with {@link ConflictException}. An exception from {@code modify} ends the call sooner, and
     * nothing is written.
     *
     * <p>At most one result of {@code modify} is written, so it need not be idempotent. The update is atomic
     * if all writes of the key are conditional. After a failure whose outcome is not
     * {@link Outcome#NOT_APPLIED}, repeating the call can apply the change a second time.
     */
    public R updateAtomic(String key, Function<Found, byte[]> modify) {
        return updateAtomic(key, modify, null);
    }

    public R updateAtomic(String key, Function<Found, byte[]> modify, Duration ttl) {
        return updateAtomic(key, modify, ttl, null);
    }

    public R updateAtomic(String key, Function<Found, byte[]> modify, Duration ttl, Duration initialTtl) {
        return run(Updates.updateAtomic(key, modify.andThen(ByteString::copyFrom), new Expiry(ttl, initialTtl)));
    }

    /** Like {@link #updateAtomic(String, Function)}, for text. */
    public R updateAtomicText(String key, Function<Found, String> modify) {
        return updateAtomicText(key, modify, null);
    }

    public R updateAtomicText(String key, Function<Found, String> modify, Duration ttl) {
        return updateAtomicText(key, modify, ttl, null);
    }

    public R updateAtomicText(String key, Function<Found, String> modify, Duration ttl, Duration initialTtl) {
        return run(Updates.updateAtomic(key, modify.andThen(ByteString::copyFromUtf8), new Expiry(ttl, initialTtl)));
    }

    /** Watches a key: delivers its current state, even if absent, and then its changes. Does not block. */
    public Watch<Found> watch(String key) {
        return Watcher.ofKey(bucket, key);
    }

    /** Watches a prefix: delivers each existing key, then {@link Event.Ready}, then the changes. */
    public Watch<Event> watchPrefix(String prefix) {
        return Watcher.ofPrefix(bucket, prefix);
    }
}
