package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import org.junit.jupiter.api.Test;

class ConflictBackoffTest {
    @Test
    void pausesShrinkAndFollowOnlyEverySecondConflict() {
        var backoff = new ConflictBackoff(Duration.ofSeconds(2));
        for (int conflicts = 2; conflicts <= 1000; conflicts += 2) {
            assertEquals(0, backoff.onConflict(0).orElseThrow());
            long pause = backoff.onConflict(0).orElseThrow();
            assertTrue(pause <= Math.max(400_000_000 / conflicts, 10_000_000), conflicts + ": " + pause);
        }
    }

    @Test
    void loopEndsAfter30SecondsOrALongerTimeout() {
        assertLimit(2, 30);
        assertLimit(90, 90);
    }

    private static void assertLimit(long timeoutSeconds, long limitSeconds) {
        var backoff = new ConflictBackoff(Duration.ofSeconds(timeoutSeconds));
        for (long elapsed : new long[] {0, limitSeconds - 1, limitSeconds}) {
            var pause = backoff.onConflict(SECONDS.toNanos(500 + elapsed));
            assertEquals(elapsed < limitSeconds, pause.isPresent(), "after " + elapsed + " s");
        }
    }
}
