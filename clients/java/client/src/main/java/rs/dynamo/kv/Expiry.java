package rs.dynamo.kv;

import java.time.Duration;

/** The TTL options of a read-modify-write or a CRDT update. A null component is not set. */
record Expiry(Duration ttl, Duration initialTtl) {
    static final Expiry NONE = new Expiry(null, null);

    private static final Duration TTL_MAX = Duration.ofSeconds(1_000_000_000_000L);

    /** Validated options in milliseconds, of which at most one is not 0. */
    record Millis(long ttl, long initialTtl) {}

    /** Validates the options. An error names the operation. */
    Millis toMillis(Operation op) {
        if (ttl != null && initialTtl != null) {
            throw op.invalid("a TTL and an initial TTL are mutually exclusive; set only one");
        }
        return new Millis(toMillis(op, ttl), toMillis(op, initialTtl));
    }

    /** Validates a TTL and converts it to milliseconds. Returns 0 for null. */
    static long toMillis(Operation op, Duration ttl) {
        if (ttl == null) {
            return 0;
        }
        if (ttl.isNegative() || ttl.isZero() || ttl.compareTo(TTL_MAX) > 0) {
            throw op.invalid("a TTL must be positive and at most " + TTL_MAX.toSeconds() + " s, but is " + ttl
                    + "; omit it to use the default");
        }
        return Math.max(1, ttl.toMillis());
    }
}
