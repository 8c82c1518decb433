package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Context;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.junit.Ring;

/** Tests of plain values on a healthy cluster. The conformance vectors cover the wire protocol. */
@Ring(tls = true)
class ValuesTest {
    private final Client kv;

    ValuesTest(Client kv) {
        this.kv = Eventually.withLongTimeouts(kv);
    }

    @Test
    void siblingsAreMergedInCallerThread() {
        assertThrows(NoSuchElementException.class, kv.get("cart")::text);
        kv.add("cart", "eggs");
        kv.add("cart", "tea");
        assertThrows(InvalidException.class, kv.get("cart")::text);
        Thread caller = Thread.currentThread();
        Found merged = kv.updateText("cart", values -> {
            assertSame(caller, Thread.currentThread());
            return VectorProgram.union(values, "milk");
        });
        assertEquals("eggs,milk,tea", merged.text());
        assertThrows(
                ArithmeticException.class,
                () -> kv.update("cart", values -> {
                    throw new ArithmeticException();
                }));
        assertThrows(InvalidException.class, () -> kv.withBucket("other").delete(merged));
        kv.delete(merged);
        assertTrue(kv.get("cart").isAbsent());
    }

    @Test
    void concurrentUpdatesInAnLwwBucketLoseNoItemAndKeepTheExpiry() {
        kv.ensureBucket(Policy.LWW);
        kv.put("cart", "a", Duration.ofHours(1));
        var expiry = kv.get("cart").expiresAt();
        List.of("b", "c", "d", "e", "f", "g").stream()
                .map(item -> kv.async().updateText("cart", values -> VectorProgram.union(values, item)))
                .toList()
                .forEach(CompletableFuture::join);
        assertEquals("a,b,c,d,e,f,g", kv.get("cart").text());
        assertEquals(expiry, kv.get("cart").expiresAt());
    }

    @Test
    void updateAndTouchKeepExpirySetByInitialTtl() {
        kv.updateText("a", values -> "x", null, Duration.ofHours(1));
        var expiry = kv.get("a").expiresAt().orElseThrow();
        kv.updateText("a", values -> "y", null, Duration.ofHours(5));
        kv.touch(kv.touch(kv.updateText("a", values -> "z")));
        assertEquals(Optional.of(expiry), kv.get("a").expiresAt());
    }

    @Test
    void ensureBucketWarnsOnceIfTtlDiffers() {
        var warnings = new ArrayList<String>();
        var logger = Logger.getLogger("rs.dynamo.kv");
        logger.setFilter(record -> !warnings.add(record.getMessage()));
        try {
            kv.ensureBucket(Policy.LWW, Duration.ofMinutes(30));
            kv.ensureBucket(Policy.LWW, Duration.ofMinutes(30));
            kv.ensureBucket(Policy.LWW, Duration.ofHours(1));
        } finally {
            logger.setFilter(null);
        }
        assertEquals(1, warnings.size());
        assertTrue(warnings.get(0).contains("(1800s)"));
        assertTrue(warnings.get(0).contains("dynamoctl bucket set " + kv.bucket.name() + " --ttl 3600s"));
    }

    @Test
    void binaryKeysAndLargeValuesRoundTrip() {
        String key = Keys.of(new byte[] {(byte) 0xFF, 0, 'a'});
        byte[] large = new byte[1 << 20];
        // In total, the siblings exceed gRPC's default message limit.
        for (byte i = 0; i < 5; i++) {
            large[0] = i;
            kv.add(key, large);
        }
        assertEquals(5, kv.getMany(List.of(key)).get(key).values().size());
        kv.put(key, large);
        assertArrayEquals(large, kv.get(key).value());
        assertEquals(List.of(key), kv.keys("").toList());
        var refused = assertThrows(InvalidException.class, () -> kv.add("a", new byte[(1 << 20) + 1]));
        assertEquals("VALUE_TOO_LARGE", refused.reason());
        assertEquals(Optional.of(Outcome.NOT_APPLIED), refused.outcome());
        assertThrows(InvalidException.class, () -> kv.put("a", "x", Duration.ZERO));
        assertThrows(InvalidException.class, () -> Quorum.DEFAULT.w(-1));
        assertThrows(
                InvalidException.class,
                () -> kv.withQuorum(Quorum.DEFAULT.w(100)).add("a", "x"));
    }

    @Test
    void burstOfAsyncCallsIsQueued() {
        var keys = IntStream.range(0, 500).mapToObj(i -> "k" + i).toList();
        keys.stream().map(key -> kv.async().add(key, key)).toList().forEach(CompletableFuture::join);
        assertEquals(
                keys,
                kv.async().getMany(keys).join().values().stream()
                        .map(Found::text)
                        .toList());
        var listed = new HashSet<String>();
        kv.async().keys("k", listed::add).join();
        assertEquals(Set.copyOf(keys), listed);
        var conflict = assertThrows(CompletionException.class, kv.async().create("k1", "x")::join);
        assertEquals(
                "k1",
                assertInstanceOf(ConflictException.class, conflict.getCause())
                        .there()
                        .text());
    }

    @Test
    void callIgnoresCancelledGrpcContextOfCaller() {
        var served = Context.current().withCancellation();
        served.cancel(null);
        served.run(() -> kv.put("a", "x"));
        assertEquals("x", kv.get("a").text());
    }

    @Test
    void closedClientRejectsCallsAndEndsWatches() {
        var listening = kv.watch("a").listen(found -> {});
        kv.close();
        assertTrue(assertThrows(InvalidException.class, () -> kv.get("a"))
                .getMessage()
                .contains("closed"));
        Eventually.until(listening::isDone);
    }
}
