package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.time.Duration;
import java.util.OptionalLong;
import java.util.concurrent.ThreadLocalRandom;

/**
 * The pauses and the deadline of one compare-and-swap loop.
 *
 * <p>The pauses shrink, so that the call that has waited longest competes most often. Exponential backoff would starve
 * that call. Only every second conflict causes a pause: a conflict's value is stale after a pause, so the next round
 * mostly serves as a read, and the round after that must follow at once.
 */
final class ConflictBackoff {
    /** How long a loop continues after its first conflict, unless the client's timeout is longer. */
    private static final long TIMEOUT_MIN = SECONDS.toNanos(30);
    /** Divided by the number of conflicts, this is the upper bound of a pause. */
    private static final long PAUSE_SCALE = MILLISECONDS.toNanos(400);
    /** The lowest upper bound of a pause. */
    private static final long PAUSE_FLOOR = MILLISECONDS.toNanos(10);

    private final long timeoutNanos;
    private long conflicts;
    private long firstConflictAt;

    ConflictBackoff(Duration clientTimeout) {
        timeoutNanos = Math.max(clientTimeout.toNanos(), TIMEOUT_MIN);
    }

    /** Returns the pause in nanoseconds before the next round, or nothing if the loop's deadline has passed. */
    OptionalLong onConflict(long nowNanos) {
        if (++conflicts == 1) {
            firstConflictAt = nowNanos;
        }
        if (nowNanos - firstConflictAt >= timeoutNanos) {
            return OptionalLong.empty();
        }
        long bound = Math.max(PAUSE_SCALE / conflicts, PAUSE_FLOOR);
        return OptionalLong.of(
                conflicts % 2 == 1 ? 0 : ThreadLocalRandom.current().nextLong(bound));
    }
}
