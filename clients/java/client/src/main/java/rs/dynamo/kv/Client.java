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
 * A client for one bucket of a cluster. It is thread-safe; create one for the application.
 *
 * <p>Its calls block; those of {@link #async} do not. They throw {@link UnavailableException} on a timeout, {@link
 * DeniedException} if access is denied, and {@link InvalidException} for an invalid request. An interrupt ends a call
 * with an {@link UnavailableException} whose reason is {@code INTERRUPTED}, and the thread's interrupt status stays
 * set.
 */
public final class Client extends Values<Found> implements AutoCloseable {
    private Client(Bucket bucket) {
        super(bucket);
    }

    /** Opens a client with the default endpoint and credentials; see {@link Builder}. */
    public static Client open(String bucket) {
        return builder().bucket(bucket).open();
    }

    public static Builder builder() {
        return new Builder();
    }

    /** Returns a client for another bucket that shares these connections. */
    public Client withBucket(String name) {
        return new Client(new Bucket(
                bucket.cluster(), name, bucket.timeout(), bucket.attemptTimeout(), bucket.silence(), bucket.quorum()));
    }

    /**
     * Returns a client that shares these connections, with a different {@link Builder#timeout} and {@link
     * Builder#attemptTimeout}.
     */
    public Client withTimeouts(Duration timeout, Duration attemptTimeout) {
        return new Client(new Bucket(
                bucket.cluster(),
                bucket.name(),
                checkTimeout(timeout),
                checkTimeout(attemptTimeout),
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

    private static Duration checkTimeout(Duration timeout) {
        if (timeout.isNegative() || timeout.isZero() || timeout.toDays() > 365) {
            throw new InvalidException("a timeout must be positive and at most a year, but is " + timeout);
        }
        return timeout;
    }

    /** Returns an asynchronous client that shares these connections. */
    public AsyncClient async() {
        return new AsyncClient(bucket);
    }

    /** Returns the client's cluster, zone and connected members, without sending a request. */
    public ClientStatus status() {
        return bucket.cluster().router.status();
    }

    /** Closes the connections and watches, also for all clients that share them. Requests in flight complete. */
    @Override
    public void close() {
        bucket.cluster().close();
    }

    @Override
    Found run(Call<Found> call) {
        return bucket.await(call);
    }

    /** Reads several keys in batches. The result is in the order of {@code keys}. */
    public Map<String, Found> getMany(Collection<String> keys) {
        return bucket.await(Reads.getMany(keys));
    }

    /** Lists the keys with a prefix, lazily and in no particular order. Keys written concurrently may be missing. */
    public Stream<String> keys(String prefix) {
        var listing = new Spliterators.AbstractSpliterator<String>(Long.MAX_VALUE, Spliterator.NONNULL) {
            private Iterator<String> part = Collections.emptyIterator();
            private ByteString next = ByteString.EMPTY;
            private boolean hasMore = true;

            @Override
            public boolean tryAdvance(Consumer<? super String> action) {
                while (!part.hasNext() && hasMore) {
                    var read = bucket.await(Reads.keys(prefix, next));
                    part = read.keys().iterator();
                    next = read.next();
                    hasMore = !next.isEmpty();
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

    /** Deletes all current values of a key. An absent key is not an error. */
    public void delete(String key) {
        bucket.await(Writes.delete(key));
    }

    /** Deletes exactly the versions in {@code seen}. Versions written since then remain. */
    public void delete(Found seen) {
        bucket.await(Writes.delete(seen));
    }

    /**
     * Replaces a key's value only if it has one, and returns whether it has written. A session that is saved with this
     * call stays ended after a logout, also a concurrent one. The TTL may be null; it and the errors are as for {@code
     * updateAtomic}.
     */
    public boolean putIfPresent(String key, String value, Duration ttl) {
        return bucket.await(Updates.putIfPresent(key, ByteString.copyFromUtf8(value), ttl));
    }

    public boolean putIfPresent(String key, byte[] value, Duration ttl) {
        return bucket.await(Updates.putIfPresent(key, ByteString.copyFrom(value), ttl));
    }

    /**
     * Takes a lock, and waits up to {@code timeout} while it is held or the cluster is unavailable. The lock is the key
     * {@code name} of this bucket, which must get no other writes. It is not reentrant. After an interrupt, the call
     * awaits a write in flight and undoes it.
     *
     * @throws ConflictException if the lock is still held at the timeout
     */
    public HeldLock lock(String name, Duration timeout) {
        return lock(name, timeout, HeldLock.TTL_DEFAULT);
    }

    /** Like {@link #lock(String, Duration)}, for a lock that outlives a crashed holder by {@code ttl} instead of 15 s. */
    public HeldLock lock(String name, Duration timeout, Duration ttl) {
        return HeldLock.acquire(new Lease(bucket, Objects.requireNonNull(name, "name"), ttl), timeout);
    }

    /**
     * Creates the bucket's policy if it has none. Call it at startup. Creating a policy needs the {@code admin} right.
     *
     * @throws InvalidException with the reason {@code OTHER_POLICY}, if the bucket has another conflict rule
     */
    public void ensureBucket(Policy policy) {
        ensureBucket(policy, null);
    }

    /**
     * Like {@link #ensureBucket(Policy)}, with a default TTL for the bucket's values. If the bucket already has another
     * TTL, it keeps that TTL and the client logs a warning.
     */
    public void ensureBucket(Policy policy, Duration ttl) {
        bucket.await(Writes.ensureBucket(policy, ttl));
    }

    /**
     * Replaces the values of many keys, in batches of up to 100. Each value must be a {@code String} or a {@code
     * byte[]}.
     *
     * <p>The call is not atomic, and the timeout applies to each batch. The first permanent error ends the call and
     * names its key; other keys may have been written. Repeating the entire call is safe.
     */
    public void putMany(Map<String, ?> items) {
        putMany(items, null);
    }

    public void putMany(Map<String, ?> items, Duration ttl) {
        bucket.await(Batches.putMany(items, ttl));
    }

    /** Deletes many keys like {@link #delete(String)}, with the batching and errors of {@link #putMany(Map)}. */
    public void deleteMany(Collection<String> keys) {
        bucket.await(Batches.deleteMany(keys));
    }

    /**
     * Checks that the credentials are accepted and that a read quorum for one key is reachable, for a readiness probe.
     * Fails like {@link #get}.
     */
    public void ping() {
        bucket.await(Reads.ping());
    }

    /** Returns a handle for a key in a {@link Policy#COUNTER} bucket. */
    public Counter counter(String key) {
        return new Counter(key, Expiry.NONE);
    }

    /** Returns a handle for a key in a {@link Policy#SET} bucket. */
    public Members set(String key) {
        return new Members(key, Expiry.NONE);
    }

    /** Returns a handle for a key in a {@link Policy#FLAG} bucket. */
    public Flag flag(String key) {
        return new Flag(key, Expiry.NONE);
    }

    /** Returns a handle for a key in a {@link Policy#REGISTER} bucket. */
    public Register register(String key) {
        return new Register(key, Expiry.NONE);
    }

    /** Returns a handle for a key in a {@link Policy#MAP} bucket. */
    public Fields map(String key) {
        return new Fields(key, Expiry.NONE);
    }

    /** A counter CRDT: concurrent increments add up. */
    public final class Counter extends Handle<Counter> {
        private Counter(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Counter with(Expiry options) {
            return new Counter(key, options);
        }

        /**
         * Adds to the counter and returns the coordinator's view of it. Concurrent calls can return the same number.
         */
        public long add(long by) {
            return add(by, null);
        }

        /**
         * Retries a failed {@link #add(long)}. The nodes deduplicate the retry for 60 s, or less if they run
         * out of memory for write receipts. A later retry of an addition that may have been applied fails
         * with the reason {@code OUTCOME_UNKNOWN}.
         */
        public long add(long by, DynamoException again) {
            return bucket.await(Crdts.increment(key, by, expiry, again));
        }

        /** Like {@link #add(long)} with {@code window} as the initial TTL. Also returns the rest of the window. */
        public WindowCount addInWindow(long by, Duration window) {
            return bucket.await(Crdts.incrementInWindow(key, by, expiry, window));
        }

        /** Returns the value, or 0 if the key is absent. */
        public long get() {
            return bucket.await(Crdts.getCounter(key));
        }
    }

    /** A set CRDT: concurrent additions are all kept. */
    public final class Members extends Handle<Members> {
        private Members(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Members with(Expiry options) {
            return new Members(key, options);
        }

        public void add(String... members) {
            bucket.await(Crdts.addMembers(key, expiry, members));
        }

        /** Removes members. A concurrent addition of a member wins. */
        public void remove(String... members) {
            bucket.await(Crdts.removeMembers(key, members));
        }

        /** Returns the members, or an empty set if the key is absent. */
        public Set<String> members() {
            return bucket.await(Crdts.getMembers(key));
        }
    }

    /** A flag CRDT: an enable wins against a concurrent disable. */
    public final class Flag extends Handle<Flag> {
        private Flag(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Flag with(Expiry options) {
            return new Flag(key, options);
        }

        public void enable() {
            bucket.await(Crdts.enableFlag(key, expiry));
        }

        public void disable() {
            bucket.await(Crdts.disableFlag(key));
        }

        /** Returns the value, or false if the key is absent. */
        public boolean get() {
            return bucket.await(Crdts.getFlag(key));
        }
    }

    /** A register CRDT: the last write wins, by the nodes' clocks. */
    public final class Register extends Handle<Register> {
        private Register(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Register with(Expiry options) {
            return new Register(key, options);
        }

        public void set(String value) {
            bucket.await(Crdts.setRegister(key, ByteString.copyFromUtf8(value), expiry));
        }

        public void set(byte[] value) {
            bucket.await(Crdts.setRegister(key, ByteString.copyFrom(value), expiry));
        }

        /** Returns the value, or null if the key is absent. */
        public byte[] get() {
            return bucket.await(Crdts.getRegister(key, ByteString::toByteArray));
        }

        /** Returns the value as UTF-8 text, or null if the key is absent. */
        public String getText() {
            return bucket.await(Crdts.getRegister(key, ByteString::toStringUtf8));
        }
    }

    /** A map CRDT, whose fields are counters, sets, flags and registers. */
    public final class Fields extends Handle<Fields> {
        private Fields(String key, Expiry expiry) {
            super(key, expiry);
        }

        @Override
        Fields with(Expiry options) {
            return new Fields(key, options);
        }

        /** Returns the fields, or an empty map if the key is absent. */
        public MapValue get() {
            return bucket.await(Crdts.getMap(key));
        }

        /** Applies the changes atomically. If they include a removal, the key is read first. */
        public void update(MapChanges changes) {
            update(changes, null);
        }

        /**
         * Retries a failed update with the same changes. Deduplicated like {@link Counter#add(long, DynamoException)}.
         */
        public void update(MapChanges changes, DynamoException again) {
            bucket.await(Crdts.updateMap(key, changes, expiry, again));
        }

        /** Adds to a counter field. */
        public void increment(String field, long by) {
            update(new MapChanges().increment(field, by));
        }

        /** Assigns a register field. */
        public void set(String field, String value) {
            update(new MapChanges().set(field, value));
        }

        public void set(String field, byte[] value) {
            update(new MapChanges().set(field, value));
        }

        /** Removes the fields of every type with this name. */
        public void remove(String field) {
            bucket.await(Crdts.removeField(key, field));
        }
    }

    /** The options of a client. */
    public static final class Builder {
        /** A new JVM can need seconds for its first connection, which should not count against a call's timeout. */
        private static final int CONNECT_SECONDS = 5;

        private String bucket = "";
        private Quorum quorum = Quorum.DEFAULT;
        private String endpoint;
        private Path credentials;
        private Boolean routing;
        private String zone;
        private Boolean hedging;
        private boolean isBackground;
        private Duration timeout = Duration.ofSeconds(2);
        private Duration attemptTimeout = Duration.ofMillis(500);
        /** The idle timeout after which a watch fails over to the next node. */
        Duration silence = Duration.ofSeconds(6);

        Nodes.Resolver resolver = InetAddress::getAllByName;

        private Builder() {}

        /** Sets the bucket. The default is {@code default}. */
        public Builder bucket(String name) {
            bucket = Objects.requireNonNull(name, "name");
            return this;
        }

        /**
         * Sets the nodes' addresses as a comma-separated list of {@code HOST:PORT}. The default is {@code
         * DYNAMO_ENDPOINT}, or else the file {@code endpoint} in the credentials directory.
         */
        public Builder endpoint(String hostPorts) {
            endpoint = hostPorts;
            return this;
        }

        /**
         * Sets a directory with {@code ca.crt} and either {@code token}, or {@code tls.crt} and {@code tls.key}. The
         * default is {@code DYNAMO_CREDENTIALS}, or else {@code /var/run/dynamo} if it exists. Without credentials, the
         * client uses plaintext.
         */
        public Builder credentials(Path directory) {
            credentials = directory;
            return this;
        }

        /**
         * Sets whether single-key requests go directly to the key's replicas, on multiplexed streams. Replicas that the
         * client cannot reach are skipped in favour of the endpoints. The default is {@code DYNAMO_ROUTING}, or else on.
         */
        public Builder routing(boolean isOn) {
            routing = isOn;
            return this;
        }

        /** Sets the client's zone, whose replicas it prefers. The default is {@code DYNAMO_ZONE}, or else none. */
        public Builder zone(String name) {
            zone = name;
            return this;
        }

        /**
         * Sets whether a slow request is also sent to a second replica, if a duplicate is safe. It needs {@link
         * #routing}. The default is {@code DYNAMO_HEDGING}, or else on.
         */
        public Builder hedging(boolean isOn) {
            hedging = isOn;
            return this;
        }

        /**
         * Declares all requests as background work, such as a bulk load. Nodes slow such requests down in favour of
         * other clients. The default is off.
         */
        public Builder background(boolean isOn) {
            isBackground = isOn;
            return this;
        }

        /** Sets the quorums of all calls. The default is the bucket's settings. */
        public Builder quorum(Quorum settings) {
            quorum = Objects.requireNonNull(settings, "settings");
            return this;
        }

        /** Sets the timeout of a call, including its retries. The default is 2 s. */
        public Builder timeout(Duration time) {
            timeout = checkTimeout(time);
            return this;
        }

        /** Sets the timeout of one attempt, which is capped at half of the {@link #timeout}. The default is 500 ms. */
        public Builder attemptTimeout(Duration time) {
            attemptTimeout = checkTimeout(time);
            return this;
        }

        /**
         * Opens the client, waiting up to 5 s for a first connection. Succeeds even if no node is reachable.
         *
         * @throws InvalidException if the endpoint, the credentials or an environment variable are invalid
         */
        public Client open() {
            var cluster = new Cluster(
                    Endpoints.find(endpoint, credentials, System.getenv(), Endpoints.POD_DIRECTORY),
                    resolver,
                    RoutingOptions.find(routing, zone, hedging, System.getenv()),
                    isBackground);
            try {
                cluster.nodes.connected().get(CONNECT_SECONDS, TimeUnit.SECONDS);
            } catch (InterruptedException interrupt) {
                Thread.currentThread().interrupt();
            } catch (ExecutionException | TimeoutException unconnected) {
                // The first call reports the connection error.
            }
            return new Client(new Bucket(cluster, bucket, timeout, attemptTimeout, silence, quorum));
        }
    }
}
