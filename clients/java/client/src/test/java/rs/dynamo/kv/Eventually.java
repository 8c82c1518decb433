package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;

/** Waits for what a test wants, for longer than a busy machine needs. */
final class Eventually {
    static final Duration PATIENCE = Duration.ofSeconds(30);

    private Eventually() {}

    static void until(BooleanSupplier condition) {
        long end = System.nanoTime() + PATIENCE.toNanos();
        while (!condition.getAsBoolean()) {
            assertTrue(System.nanoTime() - end < 0, "it has not happened in time");
            LockSupport.parkNanos(Duration.ofMillis(20).toNanos());
        }
    }

    /** For tests that are not about time. */
    static Client patient(Client kv) {
        return kv.withTimeouts(PATIENCE, PATIENCE);
    }
}
