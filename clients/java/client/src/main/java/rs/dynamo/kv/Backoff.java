package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.concurrent.ThreadLocalRandom;

/** Exponential backoff with full jitter. */
final class Backoff {
    private long bound;
    private final long boundMax;

    Backoff(long firstMs, long lastMs) {
        bound = MILLISECONDS.toNanos(firstMs);
        boundMax = MILLISECONDS.toNanos(lastMs);
    }

    static Backoff betweenAttempts() {
        return new Backoff(20, 500);
    }

    long nextNanos() {
        long pause = ThreadLocalRandom.current().nextLong(bound);
        bound = Math.min(2 * bound, boundMax);
        return pause;
    }
}
