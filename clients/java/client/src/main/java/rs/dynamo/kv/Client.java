package rs.dynamo.kv;

import com.google.protobuf.ByteString;
import java.net.InetAddress;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collection;
import java.util.Collections;
import java.util.Iterator;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;
import rs.dynamo.kv.Bucket.Call;

/**
 * A bucket of a cluster. Make one for the whole program: threads can share it.
 *
 * <p>Its calls wait; those of {@link #async} do not. They throw {@link UnavailableException} if the cluster cannot do
 * it in time, {@link DeniedException} if it does not let you, and {@link InvalidException} if it never can. An
 * interrupt ends a call with the first of these and the reason {@code INTERRUPTED}, and the thread stays interrupted.
 */
public final class Client extends Values<Found> implements AutoCloseable {
    private Client(Bucket bucket) {
        super(bucket);
    }

    /** A client that finds nodes and credentials by itself, as {@link Builder} says. */
    public static Client open(String bucket) {
        return builder().bucket(bucket).open();
    }

    public static Builder builder() {
        return new Builder();
    }

    /** Another bucket, over the same connections. */
    public Client withBucket(String name) {
        return new Client(new Bucket(
                bucket.cluster(), name, bucket.timeout(), bucket.attemptTimeout(), bucket.silence(), bucket.quorum()));
    }

    /**
     * The same bucket and connections, with the other times of {@link Builder#timeout} and {@link
     * Builder#attemptTimeout}.
     */
    public Client withTimeouts(Duration timeout, Duration attemptTimeout) {
        return new Client(new Bucket(
                bucket.cluster(),
                bucket.name(),
                checked(timeout),
                checked(attemptTimeout),
                bucket.silence(),
                bucket.quorum()));
    }

    /**
     * Returns a client that shares these connections, with the settings of {@code quorum} in place of this client's. It
     * is cheap enough for a single call.
     */
    public Client withQuorum(Quorum quorum) {
        return new Client(new Bucket(
                bucket.cluster(),
                bucket.name(),
                bucket.timeout(),
                bucket.attemptTimeout(),
                bucket.silence(),
                bucket.quorum().overriddenBy(quorum)));
    }

    private static Duration checked(Duration timeout) {
        if (timeout.isNegative() || timeout.isZero() || timeout.toDays() > 365) {
            throw new InvalidException("a timeout is more than 0 and at most a year, not " + timeout);
        }
        return timeout;
    }

    /** The same calls with futures, over the same connections. */
    public AsyncClient async() {
        return new AsyncClient(bucket);
    }

    /** Ends connections and watches, also for all clients that share them. Requests under way are still answered. */
    @Override
    public void close() {
        bucket.cluster().close();
    }

    @Override
    Found run(Call<Found> call) {
        return bucket.await(call);
    }

    /** What many keys hold, in their order. */
    public Map<String, Found> getMany(Collection<String> keys) {
        return bucket.await(Reads.getMany(keys));
    }

    /** All keys that begin so, in no order, read as the stream needs them. Those written meanwhile may be missing. */
    public Stream<String> keys(String prefix) {
        var listing = new Spliterators.AbstractSpliterator<String>(Long.MAX_VALUE, Spliterator.NONNULL) {
            private Iterator<String> part = Collections.emptyIterator();
            private ByteString next = ByteString.EMPTY;
            private boolean more = true;

            @Override
            public boolean tryAdvance(Consumer<? super String> action) {
                while (!part.hasNext() && more) {
                    var read = bucket.await(Reads.keys(prefix, next));
                    part = read.keys().iterator();
                    next = read.next();
                    more = !next.isEmpty();
                }
                if (!part.hasNext()) {
                    return false;
                }
                action.accept(part.next());
                return true;
            }
        };
        return StreamSupport.stream(listing, false);
    }

    /** Deletes whatever is there. */
    public void delete(String key) {
        bucket.await(Writes.delete(key));
    }

    /** Deletes exactly what was seen. What others have written since stays. */
    public void delete(Found seen) {
        bucket.await(Writes.delete(seen));
    }

    /**
     * Gives the bucket its policy if it has none: for the start of a program. Needs the right {@code admin}.
     *
     * @throws InvalidException with the reason {@code OTHER_POLICY}, if the bucket has another one
     */
    public void ensureBucket(Policy policy) {
        ensureBucket(policy, null);
    }

    /** As {@link #ensureBucket(Policy)}. Values without a time to live of their own get this one. */
    public void ensureBucket(Policy policy, Duration ttl) {
        bucket.await(Writes.ensureBucket(policy, ttl));
    }

    /** In a bucket of {@link Policy#COUNTER}. */
    public Counter counter(String key) {
        return new Counter(key);
    }

    /** In a bucket of {@link Policy#SET}. */
    public Members set(String key) {
        return new Members(key);
    }

    /** A number that many can add to at once. */
    public final class Counter {
        private final String key;

        private Counter(String key) {
            this.key = key;
        }

        /** Returns the coordinator's view of the counter. Concurrent calls can get the same number. */
        public long add(long by) {
            return add(by, null);
        }

        /** Retries a failed {@link #add(long)}. Deduplicated within the coordinator's last 256 updates of the key. */
        public long add(long by, DynamoException again) {
            return bucket.await(Writes.count(key, by, again));
        }

        public long get() {
            return bucket.await(Reads.counter(key));
        }
    }

    /** A set that many can change at once. */
    public final class Members {
        private final String key;

        private Members(String key) {
            this.key = key;
        }

        public void add(String... members) {
            bucket.await(Writes.addMembers(key, members));
        }

        /** Who adds one of them at the same time wins. */
        public void remove(String... members) {
            bucket.await(Writes.removeMembers(key, members));
        }

        public Set<String> members() {
            return bucket.await(Reads.members(key));
        }
    }

    /** The options of a client. */
    public static final class Builder {
        /** A JVM that has just started needs seconds for its first connection, which no call should pay for. */
        private static final int CONNECT_SECONDS = 5;

        private String bucket = "";
        private Quorum quorum = Quorum.DEFAULT;
        private String endpoint;
        private Path credentials;
        private Duration timeout = Duration.ofSeconds(2);
        private Duration attemptTimeout = Duration.ofMillis(500);
        /** After so long without an event, a watch goes to the next node. */
        Duration silence = Duration.ofSeconds(6);

        Nodes.Resolver resolver = InetAddress::getAllByName;

        private Builder() {}

        /** If not said, {@code default}. */
        public Builder bucket(String name) {
            bucket = Objects.requireNonNull(name, "name");
            return this;
        }

        /**
         * {@code HOST:PORT}, several with commas. If not said, {@code DYNAMO_ENDPOINT}, else the file {@code endpoint}
         * of the credentials.
         */
        public Builder endpoint(String places) {
            endpoint = places;
            return this;
        }

        /**
         * A folder with {@code ca.crt}, and with {@code token} or {@code tls.crt} and {@code tls.key}. If not said,
         * {@code DYNAMO_CREDENTIALS}, else {@code /var/run/dynamo} if that is there. Without any, the client speaks
         * plaintext.
         */
        public Builder credentials(Path folder) {
            credentials = folder;
            return this;
        }

        /** Sets the quorums of all calls. The default is the bucket's settings. */
        public Builder quorum(Quorum settings) {
            quorum = Objects.requireNonNull(settings, "settings");
            return this;
        }

        /** How long a call may take. If not said, 2 s. */
        public Builder timeout(Duration time) {
            timeout = checked(time);
            return this;
        }

        /** How long a call waits for one node, but at most half of its {@link #timeout}. If not said, 500 ms. */
        public Builder attemptTimeout(Duration time) {
            attemptTimeout = checked(time);
            return this;
        }

        /**
         * Waits up to 5 s for a first connection. The client is made also if no node can be reached.
         *
         * @throws InvalidException if the endpoint or the credentials cannot be used
         */
        public Client open() {
            var cluster =
                    new Cluster(Endpoints.find(endpoint, credentials, System.getenv(), Endpoints.POD_FOLDER), resolver);
            try {
                cluster.nodes.connected().get(CONNECT_SECONDS, TimeUnit.SECONDS);
            } catch (InterruptedException interrupt) {
                Thread.currentThread().interrupt();
            } catch (ExecutionException | TimeoutException unconnected) {
                // Calls tell what is wrong.
            }
            return new Client(new Bucket(cluster, bucket, timeout, attemptTimeout, silence, quorum));
        }
    }
}
