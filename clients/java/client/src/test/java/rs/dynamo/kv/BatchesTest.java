package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.junit.Ring;

@Ring(tls = true)
class BatchesTest {
    private final Client kv;

    BatchesTest(Client kv) {
        this.kv = Eventually.withLongTimeouts(kv);
    }

    private static Map<String, Object> items(int count) {
        var items = new LinkedHashMap<String, Object>();
        IntStream.range(0, count).forEach(i -> items.put("k" + i, "v" + i));
        return items;
    }

    @Test
    void putManyReplacesSiblingsAndDeleteManyIgnoresAbsentKeys() {
        kv.add("k150", "first");
        kv.add("k150", "second");
        var items = items(250);
        kv.async().putMany(items, Duration.ofHours(1)).join();
        kv.getMany(items.keySet()).forEach((key, found) -> {
            assertEquals(List.of(items.get(key)), found.texts());
            assertTrue(found.expiresAt().isPresent());
        });
        kv.deleteMany(items(260).keySet());
        assertTrue(kv.getMany(items.keySet()).values().stream().allMatch(Found::isAbsent));
    }

    @Test
    void putManySplitsLargeValuesIntoSeveralRequests() {
        var items = items(12);
        byte[] large = new byte[1 << 20];
        items.replaceAll((key, value) -> large);
        kv.putMany(items);
        kv.getMany(items.keySet()).values().forEach(found -> assertArrayEquals(large, found.value()));
    }

    @Test
    void rejectedEntryIsNamedInErrorWithUnknownOutcome() {
        var items = items(2);
        items.put("large", new byte[(1 << 20) + 1]);
        var error = assertThrows(InvalidException.class, () -> kv.putMany(items));
        assertEquals("large", error.key());
        assertEquals(Optional.of(Outcome.UNKNOWN), error.outcome());
    }

    @Test
    void invalidArgumentInLaterChunkPreventsAllWrites() {
        for (var invalid : List.of(Map.of("number", 1), Map.of("", "x"), Map.of("k".repeat(4097), "x"))) {
            var items = items(100);
            items.putAll(invalid);
            var error = assertThrows(InvalidException.class, () -> kv.putMany(items));
            assertEquals(Optional.of(Outcome.NOT_APPLIED), error.outcome());
        }
        assertTrue(kv.get("k0").isAbsent());
        kv.put("k0", "x");
        assertThrows(InvalidException.class, () -> kv.deleteMany(List.of("k0", "")));
        assertTrue(kv.get("k0").isPresent());
    }
}
