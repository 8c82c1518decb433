package rs.dynamo.kv;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.List;
import java.util.function.Function;
import rs.dynamo.kv.Bucket.Call;

/**
 * The calls on plain values, which {@link Client} and {@link AsyncClient} share.
 *
 * <p>A value is text or bytes. After {@code ttl} it is gone; without one, or with null, the bucket says how long it
 * stays. Each write returns what it has written, for a later {@code put}, {@code replace} or {@code delete} of just
 * that.
 *
 * @param <R> a {@link Found}, or a future of one
 */
public abstract sealed class Values<R> permits Client, AsyncClient {
    final Bucket bucket;

    Values(Bucket bucket) {
        this.bucket = bucket;
    }

    abstract R run(Call<Found> call);

    /** What a key holds, which may be nothing. */
    public R get(String key) {
        return run(Reads.get(key));
    }

    /** Replaces what is there. */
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

    /** Replaces exactly what was seen. What others have written since stays beside it. */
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

    /** Adds a value beside those that are there, without a look at them: one trip less than {@code put}. */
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

    /**
     * Writes if the key has no value, else fails with {@link ConflictException}. Not a lock: two conditional writes can
     * both succeed around a node restart or during a network partition.
     */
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

    /** Writes if nothing has changed since it was seen, else fails with {@link ConflictException}. */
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
        return run(Updates.getAndTouch(key, ttl));
    }

    /**
     * Reads all values of a key, has {@code merge} make one of them, and writes that.
     *
     * <p>If others write at the same time, {@code merge} is called again with what is there then, its own result
     * included. So it must be idempotent: a union is right, a sum is not. For sums there are counters.
     *
     * <p>In an {@link Policy#LWW} bucket the write is conditional, and fails with {@link ConflictException} after
     * losing 32 rounds to other writers. Without a TTL the bucket's TTL restarts; if the bucket has none, the value
     * keeps its expiry.
     */
    public R update(String key, Function<List<byte[]>, byte[]> merge) {
        return update(key, merge, null);
    }

    public R update(String key, Function<List<byte[]>, byte[]> merge, Duration ttl) {
        return run(Updates.update(key, there -> ByteString.copyFrom(merge.apply(there.values())), ttl));
    }

    /** As {@link #update(String, Function)}, for text. */
    public R updateText(String key, Function<List<String>, String> merge) {
        return updateText(key, merge, null);
    }

    public R updateText(String key, Function<List<String>, String> merge, Duration ttl) {
        return run(Updates.update(key, there -> ByteString.copyFromUtf8(merge.apply(there.texts())), ttl));
    }

    /** Follows a key: first what it holds, also if that is nothing, then each change. Returns at once. */
    public Watch<Found> watch(String key) {
        return Watcher.ofKey(bucket, key);
    }

    /** Follows all keys that begin so: first each that is there, then {@link Event.Ready}, then each change. */
    public Watch<Event> watchPrefix(String prefix) {
        return Watcher.ofPrefix(bucket, prefix);
    }
}
