package rs.dynamo.kv;

import java.time.Duration;
import java.util.Objects;

/**
 * An immutable reference to a CRDT at one key. Creating a handle sends no request.
 *
 * <p>By default, an update restarts the bucket's TTL; if the bucket has none, the value keeps its expiry. At most one
 * of {@link #withTtl} and {@link #withInitialTtl} overrides this for the calls that add or assign. Calls that only
 * remove ignore both.
 *
 * @param <H> the concrete handle type
 */
public abstract class Handle<H> {
    final String key;
    final Expiry expiry;

    Handle(String key, Expiry expiry) {
        this.key = key;
        this.expiry = expiry;
    }

    abstract H with(Expiry options);

    /** Returns a handle whose updates make the entire value expire {@code ttl} after each update. */
    public H withTtl(Duration ttl) {
        return with(new Expiry(Objects.requireNonNull(ttl, "ttl"), expiry.initialTtl()));
    }

    /** Returns a handle whose updates set the TTL only if they create the value. An existing value keeps its expiry. */
    public H withInitialTtl(Duration ttl) {
        return with(new Expiry(expiry.ttl(), Objects.requireNonNull(ttl, "ttl")));
    }
}
