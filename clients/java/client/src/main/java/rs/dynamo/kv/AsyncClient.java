package rs.dynamo.kv;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.Collection;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import rs.dynamo.kv.Bucket.Call;

/**
 * The asynchronous form of {@link Client}, which documents the calls. The futures fail with the same exceptions, and
 * complete on the client's threads, where callbacks may block. Cancelling a future cancels its call, but a write may
 * still be applied.
 */
public final class AsyncClient extends Values<CompletableFuture<Found>> {
    AsyncClient(Bucket bucket) {
        super(bucket);
    }

    @Override
    CompletableFuture<Found> run(Call<Found> call) {
        return bucket.start(call);
    }

    public CompletableFuture<Map<String, Found>> getMany(Collection<String> keys) {
        return bucket.start(Reads.getMany(keys));
    }

    /** Passes each key with the prefix to {@code consumer}, sequentially. */
    public CompletableFuture<Void> keys(String prefix, Consumer<String> consumer) {
        var done = new CompletableFuture<Void>();
        list(prefix, ByteString.EMPTY, consumer, done);
        return done;
    }

    private void list(String prefix, ByteString token, Consumer<String> consumer, CompletableFuture<Void> done) {
        bucket.start(Reads.keys(prefix, token))
                .thenAccept(part -> {
                    part.keys().stream().takeWhile(key -> !done.isDone()).forEach(consumer);
                    if (part.next().isEmpty() || done.isDone()) {
                        done.complete(null);
                    } else {
                        list(prefix, part.next(), consumer, done);
                    }
                })
                .whenComplete((nothing, error) -> {
                    if (error != null) {
                        done.completeExceptionally(Threads.cause(error));
                    }
                });
    }

    public CompletableFuture<Void> delete(String key) {
        return bucket.start(Writes.delete(key));
    }

    public CompletableFuture<Void> delete(Found seen) {
        return bucket.start(Writes.delete(seen));
    }

    public CompletableFuture<Boolean> putIfPresent(String key, String value, Duration ttl) {
        return bucket.start(Updates.putIfPresent(key, ByteString.copyFromUtf8(value), ttl));
    }

    public CompletableFuture<Boolean> putIfPresent(String key, byte[] value, Duration ttl) {
        return bucket.start(Updates.putIfPresent(key, ByteString.copyFrom(value), ttl));
    }

    public CompletableFuture<Void> ensureBucket(Policy policy) {
        return ensureBucket(policy, null);
    }

    public CompletableFuture<Void> ensureBucket(Policy policy, Duration ttl) {
        return bucket.start(Writes.ensureBucket(policy, ttl));
    }

    public CompletableFuture<Void> putMany(Map<String, ?> items) {
        return putMany(items, null);
    }

    public CompletableFuture<Void> putMany(Map<String, ?> items, Duration ttl) {
        return bucket.start(Batches.putMany(items, ttl));
    }

    public CompletableFuture<Void> deleteMany(Collection<String> keys) {
        return bucket.start(Batches.deleteMany(keys));
    }

    public CompletableFuture<Void> ping() {
        return bucket.start(Reads.ping());
    }

    public Counter counter(String key) {
        return new Counter(key, Expiry.NONE);
    }

    public Members set(String key) {
        return new Members(key, Expiry.NONE);
    }

    public Flag flag(String key) {
        return new Flag(key, Expiry.NONE);
    }

    public Register register(String key) {
        return new Register(key, Expiry.NONE);
    }

    public Fields map(String key) {
        return new Fields(key, Expiry.NONE);
    }

    /** The asynchronous form of {@link Client.Counter}. */
    public final class Counter extends Handle<Counter> {
        private Counter(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Counter with(Expiry options) {
            return new Counter(key, options);
        }

        public CompletableFuture<Long> add(long by) {
            return add(by, null);
        }

        public CompletableFuture<Long> add(long by, DynamoException again) {
            return bucket.start(Crdts.increment(key, by, expiry, again));
        }

        public CompletableFuture<WindowCount> addInWindow(long by, Duration window) {
            return bucket.start(Crdts.incrementInWindow(key, by, expiry, window));
        }

        public CompletableFuture<Long> get() {
            return bucket.start(Crdts.getCounter(key));
        }
    }

    /** The asynchronous form of {@link Client.Members}. */
    public final class Members extends Handle<Members> {
        private Members(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Members with(Expiry options) {
            return new Members(key, options);
        }

        public CompletableFuture<Void> add(String... members) {
            return bucket.start(Crdts.addMembers(key, expiry, members));
        }

        public CompletableFuture<Void> remove(String... members) {
            return bucket.start(Crdts.removeMembers(key, members));
        }

        public CompletableFuture<Set<String>> members() {
            return bucket.start(Crdts.getMembers(key));
        }
    }

    /** The asynchronous form of {@link Client.Flag}. */
    public final class Flag extends Handle<Flag> {
        private Flag(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Flag with(Expiry options) {
            return new Flag(key, options);
        }

        public CompletableFuture<Void> enable() {
            return bucket.start(Crdts.enableFlag(key, expiry));
        }

        public CompletableFuture<Void> disable() {
            return bucket.start(Crdts.disableFlag(key));
        }

        public CompletableFuture<Boolean> get() {
            return bucket.start(Crdts.getFlag(key));
        }
    }

    /** The asynchronous form of {@link Client.Register}. */
    public final class Register extends Handle<Register> {
        private Register(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Register with(Expiry options) {
            return new Register(key, options);
        }

        public CompletableFuture<Void> set(String value) {
            return bucket.start(Crdts.setRegister(key, ByteString.copyFromUtf8(value), expiry));
        }

        public CompletableFuture<Void> set(byte[] value) {
            return bucket.start(Crdts.setRegister(key, ByteString.copyFrom(value), expiry));
        }

        public CompletableFuture<byte[]> get() {
            return bucket.start(Crdts.getRegister(key, ByteString::toByteArray));
        }

        public CompletableFuture<String> getText() {
            return bucket.start(Crdts.getRegister(key, ByteString::toStringUtf8));
        }
    }

    /** The asynchronous form of {@link Client.Fields}. */
    public final class Fields extends Handle<Fields> {
        private Fields(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Fields with(Expiry options) {
            return new Fields(key, options);
        }

        public CompletableFuture<MapValue> get() {
            return bucket.start(Crdts.getMap(key));
        }

        public CompletableFuture<Void> update(MapChanges changes) {
            return update(changes, null);
        }

        public CompletableFuture<Void> update(MapChanges changes, DynamoException again) {
            return bucket.start(Crdts.updateMap(key, changes, expiry, again));
        }

        public CompletableFuture<Void> increment(String field, long by) {
            return update(new MapChanges().increment(field, by));
        }

        public CompletableFuture<Void> set(String field, String value) {
            return update(new MapChanges().set(field, value));
        }

        public CompletableFuture<Void> set(String field, byte[] value) {
            return update(new MapChanges().set(field, value));
        }

        public CompletableFuture<Void> remove(String field) {
            return bucket.start(Crdts.removeField(key, field));
        }
    }
}
