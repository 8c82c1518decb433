package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.junit.Ring;

/** Tests of conditional writes and linearizable reads. {@link ReadmeTest} runs the lease recipe. */
@Ring(nodes = 3)
class ConditionalTest {
    private static final int WRITERS = 6;

    private final Client kv;

    ConditionalTest(Client kv) {
        this.kv = Eventually.withLongTimeouts(kv);
    }

    /** Not idempotent, so a lost or repeated update changes the final count. */
    private static String increment(Found current) {
        return String.valueOf(Integer.parseInt(current.textOr("0")) + 1);
    }

    @Test
    void concurrentAtomicUpdatesCountExactly() {
        Runnable writer = () -> {
            for (int i = 0; i < 10; i++) {
                kv.updateAtomicText("n", ConditionalTest::increment);
            }
        };
        Stream.generate(() -> CompletableFuture.runAsync(writer, Threads.POOL))
                .limit(WRITERS)
                .toList()
                .forEach(CompletableFuture::join);
        assertEquals(String.valueOf(WRITERS * 10), kv.getLinearizable("n").text());
    }

    @Test
    void concurrentAtomicUpdatesCountExactlyInAnLwwBucket() {
        kv.ensureBucket(Policy.LWW);
        concurrentAtomicUpdatesCountExactly();
    }

    @Test
    void oneConcurrentConditionalDeleteSucceeds() {
        for (int round = 0; round < 10; round++) {
            Found created = kv.create("job", "x");
            int winners = 0;
            for (var delete : Stream.generate(() -> kv.async().deleteIf(created))
                    .limit(WRITERS)
                    .toList()) {
                Object result = delete.handle((deleted, error) -> error == null ? deleted : error)
                        .join();
                if (result instanceof Found deleted) {
                    assertTrue(deleted.isAbsent() && deleted.fencingToken() > created.fencingToken());
                    winners++;
                } else {
                    assertTrue(assertInstanceOf(ConflictException.class, result)
                            .current()
                            .isAbsent());
                }
            }
            assertEquals(1, winners);
            assertTrue(kv.getLinearizable("job").isAbsent());
        }
    }

    @Test
    void readsAndConflictsHaveTokenOfLatestWrite() {
        Found first = kv.create("a", "1");
        Found second = kv.updateAtomic("a", current -> new byte[] {(byte) (current.value()[0] + 1)});
        assertTrue(0 < first.fencingToken() && first.fencingToken() < second.fencingToken());
        Found latest =
                assertThrows(ConflictException.class, () -> kv.deleteIf(first)).current();
        for (Found current : List.of(latest, kv.getLinearizable("a"))) {
            assertEquals("2", current.text());
            assertEquals(second.fencingToken(), current.fencingToken());
        }
        assertThrows(InvalidException.class, () -> kv.withBucket("other").deleteIf(latest));
        assertEquals("3", kv.replace(kv.deleteIf(latest), "3").text());
    }

    @Test
    void conflictThrownByFunctionEndsAtomicUpdate() {
        kv.create("a", "1");
        var conflict = assertThrows(ConflictException.class, () -> kv.create("a", "x"));
        var calls = new AtomicInteger();
        var thrown = assertThrows(
                ConflictException.class,
                () -> kv.updateAtomicText("a", current -> {
                    if (calls.incrementAndGet() > 1) {
                        throw conflict;
                    }
                    // Another writer wins the first round.
                    kv.replace(current, "2");
                    return "lost";
                }));
        assertSame(conflict, thrown);
        assertEquals(2, calls.get());
        assertEquals("2", kv.getLinearizable("a").text());
    }
}
