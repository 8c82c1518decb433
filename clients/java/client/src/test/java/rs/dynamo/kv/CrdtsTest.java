package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.TIMEOUT;

import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.junit.Ring;

@Ring(tls = true)
class CrdtsTest {
    private final Client kv;

    CrdtsTest(Client kv) {
        this.kv = Eventually.withLongTimeouts(kv);
    }

    @Test
    void mapKeepsOneFieldOfEachTypePerName() {
        kv.ensureBucket(Policy.MAP);
        var map = kv.map("a");
        map.remove("f");
        assertTrue(kv.get("a").isAbsent());
        map.update(new MapChanges()
                .increment("f", 2)
                .add("f", "x", "y")
                .flag("f", true)
                .set("f", "text")
                .remove("g"));
        map.update(new MapChanges().discard("f", "x"));
        try (var watch = kv.watch("a")) {
            var value = watch.poll(TIMEOUT).orElseThrow().asMap().orElseThrow();
            assertEquals(Map.of("f", 2L), value.counters());
            assertEquals(Map.of("f", Set.of("y")), value.sets());
            assertEquals(Map.of("f", true), value.flags());
            assertEquals("text", value.text("f"));
        }
        assertThrows(InvalidException.class, kv.counter("a")::get);
        kv.async().map("a").remove("f").join();
        assertTrue(map.get().isEmpty());
    }

    @Test
    void retriedMapUpdateIsAppliedOnce() {
        var changes = new MapChanges().increment("f", 1);
        // The first attempt fails because the bucket does not hold maps yet.
        var error = assertThrows(InvalidException.class, () -> kv.map("a").update(changes));
        kv.ensureBucket(Policy.MAP);
        kv.map("a").update(changes, error);
        kv.map("a").update(changes, error);
        assertEquals(Map.of("f", 1L), kv.map("a").get().counters());
    }

    @Test
    void flagIsEnabledAndDisabled() {
        kv.ensureBucket(Policy.FLAG);
        var flag = kv.flag("a");
        assertFalse(flag.get());
        flag.enable();
        assertEquals(Optional.of(true), kv.get("a").asFlag());
        flag.disable();
        assertFalse(kv.async().flag("a").get().join());
    }

    @Test
    void emptyRegisterDiffersFromAbsentRegister() {
        kv.ensureBucket(Policy.REGISTER);
        var register = kv.register("a");
        assertNull(register.get());
        register.set(new byte[0]);
        assertArrayEquals(new byte[0], register.get());
        kv.async().register("a").set("x").join();
        assertEquals("x", register.getText());
    }

    @Test
    void initialTtlAppliesOnCreationAndTtlOnEveryUpdate() {
        kv.ensureBucket(Policy.COUNTER);
        var counter = kv.counter("a");
        counter.withInitialTtl(Duration.ofHours(1)).add(1);
        Instant expiry = kv.get("a").expiresAt().orElseThrow();
        counter.withInitialTtl(Duration.ofHours(5)).add(1);
        counter.add(1);
        assertEquals(Optional.of(expiry), kv.get("a").expiresAt());
        var renewing = counter.withTtl(Duration.ofHours(5));
        renewing.add(1);
        assertTrue(kv.get("a").expiresAt().orElseThrow().isAfter(expiry.plus(Duration.ofHours(3))));
        assertThrows(
                InvalidException.class,
                () -> renewing.withInitialTtl(Duration.ofHours(1)).add(1));
        assertThrows(
                InvalidException.class, () -> counter.withTtl(Duration.ZERO).add(1));
        assertEquals(4, counter.get());
    }
}
