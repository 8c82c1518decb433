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
 * The calls of {@link Client}, which says what they do, with futures. These fail with the same exceptions, and complete
 * in threads of the client, where a program may block. Cancelling one ends its call; a write may still arrive.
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

    /** Calls {@code each} for one key after the other. */
    public CompletableFuture<Void> keys(String prefix, Consumer<String> each) {
        var done = new CompletableFuture<Void>();
        list(prefix, ByteString.EMPTY, each, done);
        return done;
    }

    private void list(String prefix, ByteString token, Consumer<String> each, CompletableFuture<Void> done) {
        bucket.start(Reads.keys(prefix, token))
                .thenAccept(part -> {
                    part.keys().stream().takeWhile(key -> !done.isDone()).forEach(each);
                    if (part.next().isEmpty() || done.isDone()) {
                        done.complete(null);
                    } else {
                        list(prefix, part.next(), each, done);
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

    public CompletableFuture<Void> ensureBucket(Policy policy) {
        return ensureBucket(policy, null);
    }

    public CompletableFuture<Void> ensureBucket(Policy policy, Duration ttl) {
        return bucket.start(Writes.ensureBucket(policy, ttl));
    }

    public Counter counter(String key) {
        return new Counter(key);
    }

    public Members set(String key) {
        return new Members(key);
    }

    /** As {@link Client.Counter}. */
    public final class Counter {
        private final String key;

        private Counter(String key) {
            this.key = key;
        }

        public CompletableFuture<Long> add(long by) {
            return add(by, null);
        }

        public CompletableFuture<Long> add(long by, DynamoException again) {
            return bucket.start(Writes.count(key, by, again));
        }

        public CompletableFuture<Long> get() {
            return bucket.start(Reads.counter(key));
        }
    }

    /** As {@link Client.Members}. */
    public final class Members {
        private final String key;

        private Members(String key) {
            this.key = key;
        }

        public CompletableFuture<Void> add(String... members) {
            return bucket.start(Writes.addMembers(key, members));
        }

        public CompletableFuture<Void> remove(String... members) {
            return bucket.start(Writes.removeMembers(key, members));
        }

        public CompletableFuture<Set<String>> members() {
            return bucket.start(Reads.members(key));
        }
    }
}
