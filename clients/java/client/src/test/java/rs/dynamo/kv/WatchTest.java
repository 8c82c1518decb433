package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.TIMEOUT;
import static rs.dynamo.kv.Eventually.until;

import java.time.Duration;
import java.util.HashSet;
import java.util.concurrent.CompletableFuture;
import java.util.logging.Logger;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

@Ring(tls = true)
class WatchTest {
    private final Client kv;

    WatchTest(Client kv) {
        this.kv = Eventually.withLongTimeouts(kv);
    }

    @Test
    void watchSurvivesNodeRestartAndReportsExpiry(LocalRing ring) {
        kv.put("shop", "open");
        try (var watch = kv.watch("shop")) {
            assertEquals("open", watch.poll(TIMEOUT).orElseThrow().text());
            assertEquals(1, watch.replicas());
            ring.kill("all");
            until(() -> watch.followed() == 0);
            ring.restart("all");
            kv.put("shop", "closed");
            var values = Stream.generate(() -> watch.poll(TIMEOUT).orElseThrow().textOr("gone"));
            assertTrue(values.anyMatch("closed"::equals));
            kv.put("shop", "for a moment", Duration.ofMillis(200));
            until(() -> watch.poll(TIMEOUT).orElseThrow().isAbsent());
        }
    }

    @Test
    void bufferForSlowConsumerIsBounded() {
        for (int i = 0; i < 6; i++) {
            kv.add("k" + i, new byte[400_000]);
        }
        try (var watch = kv.watchPrefix("k")) {
            until(() -> !watch.capacity().isDone());
            var keys = new HashSet<String>();
            while (watch.poll(TIMEOUT).orElseThrow() instanceof Found found) {
                keys.add(found.key());
            }
            assertEquals(6, keys.size());
        }
    }

    @Test
    void listenerExceptionIsLoggedAndEndsWatch() {
        var logged = new CompletableFuture<Throwable>();
        var logger = Logger.getLogger("rs.dynamo.kv");
        logger.setFilter(record -> !logged.complete(record.getThrown()));
        var watch = kv.watch("a");
        var listening = watch.listen(found -> {
            throw new ArithmeticException();
        });
        until(watch.ended::isDone);
        assertInstanceOf(
                ArithmeticException.class,
                listening.handle((nothing, error) -> error).join());
        assertInstanceOf(ArithmeticException.class, logged.getNow(null));
        logger.setFilter(null);
        assertFalse(watch.iterator().hasNext());
    }
}
