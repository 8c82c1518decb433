package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.ObjectInputStream;
import java.io.ObjectOutputStream;
import java.time.Duration;
import org.junit.jupiter.api.Test;

/** Tests of the parts of {@link RetryAge} that the conformance vectors cannot reach. */
class RetryAgeTest {
    private final RetryAge age = new RetryAge();

    private static long hoursAgo(int hours) {
        return System.nanoTime() - Duration.ofHours(hours).toNanos();
    }

    private static long hours(RetryAge age) {
        return Math.round(age.nextAttempt().getRetryAgeMs() / 3_600_000.0);
    }

    @Test
    void countsFromEarliestAttemptAndSaturates() {
        age.recordAttempt(hoursAgo(5), Outcome.NOT_APPLIED);
        age.recordAttempt(hoursAgo(1), Outcome.UNKNOWN);
        age.recordAttempt(hoursAgo(3), Outcome.PARTIAL);
        age.recordAttempt(hoursAgo(2), Outcome.UNKNOWN);
        assertEquals(3, hours(age));
        age.recordAttempt(hoursAgo(2400), Outcome.UNKNOWN);
        assertEquals(0xFFFF_FFFF, age.nextAttempt().getRetryAgeMs());
    }

    @Test
    void survivesSerialization() throws IOException, ClassNotFoundException {
        age.recordAttempt(hoursAgo(3), Outcome.UNKNOWN);
        var bytes = new ByteArrayOutputStream();
        try (var out = new ObjectOutputStream(bytes)) {
            out.writeObject(age);
        }
        try (var in = new ObjectInputStream(new ByteArrayInputStream(bytes.toByteArray()))) {
            var copy = (RetryAge) in.readObject();
            copy.recordAttempt(hoursAgo(1), Outcome.UNKNOWN);
            assertEquals(3, hours(copy));
        }
    }
}
