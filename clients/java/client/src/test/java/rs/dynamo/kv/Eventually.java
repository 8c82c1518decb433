package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;

/** Waits for conditions, with a timeout that allows for a heavily loaded machine. */
final class Eventually {
    static final Duration TIMEOUT = Duration.ofSeconds(30);

    private Eventually() {}

    static void until(BooleanSupplier condition) {
        long end = System.nanoTime() + TIMEOUT.toNanos();
        while (!condition.getAsBoolean()) {
            assertTrue(System.nanoTime() - end < 0, "timed out waiting for the condition");
            LockSupport.parkNanos(Duration.ofMillis(20).toNanos());
        }
    }

    /** Returns a client for tests that do not depend on timing. */
    static Client withLongTimeouts(Client kv) {
        return kv.withTimeouts(TIMEOUT, TIMEOUT);
    }
}
