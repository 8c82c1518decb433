package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.ByteString;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.internal.Kv;

class RingMapTest {
    /** Returns a ring with two partitions, and three members, of which the first has no zone. */
    private static Kv.GetRingResponse.Builder response(Consumer<Kv.GetRingResponse.Builder> change) {
        var response = Kv.GetRingResponse.newBuilder().addAllPrimaries(List.of(0, 1, 2, 0, 1, 2));
        var ring = response.getRingBuilder()
                .setClusterId(ByteString.fromHex("00112233445566778899aabbccddeeff"))
                .setEpoch(5)
                .setFactor(3)
                .addAllOwners(List.of(0, 0));
        List.of("", "b", "b").forEach(zone -> ring.addMembersBuilder().setZone(zone));
        change.accept(response);
        return response;
    }

    private static RingMap ring(Consumer<Kv.GetRingResponse.Builder> change) {
        return RingMap.of(response(change).build()).orElseThrow();
    }

    @Test
    void partitionIsPrefixOfSha256() {
        assertEquals(0x5d8e, RingMap.partition("carts", Keys.toWire("alice"), 1 << 16));
        assertEquals(0x5d8e >> 8, RingMap.partition("carts", Keys.toWire("alice"), 256));
        assertEquals(0, RingMap.partition("carts", Keys.toWire("alice"), 1));
        assertEquals(0xf293, RingMap.partition("ab", Keys.toWire("c"), 1 << 16));
        assertEquals(0xb534, RingMap.partition("a", Keys.toWire("bc"), 1 << 16));
        assertEquals(0x3289, RingMap.partition("b", ByteString.fromHex("ff00"), 1 << 16));
    }

    @Test
    void inconsistentRingsAreRejected() {
        Map<String, Consumer<Kv.GetRingResponse.Builder>> defects = Map.of(
                "no primaries", response -> response.clearPrimaries(),
                "no ring", response -> response.clearRing(),
                "extra primary", response -> response.addPrimaries(0),
                "unknown primary", response -> response.setPrimaries(4, 3),
                "primary above 2^31", response -> response.setPrimaries(4, -1),
                "unknown owner", response -> response.getRingBuilder().setOwners(1, 3),
                "three partitions",
                        response -> response.getRingBuilder().addOwners(0).setFactor(2),
                "factor 0",
                        response -> response.clearPrimaries().getRingBuilder().setFactor(0),
                "no cluster id", response -> response.getRingBuilder().clearClusterId());
        defects.forEach((name, defect) ->
                assertTrue(RingMap.of(response(defect).build()).isEmpty(), name));
    }

    @Test
    void primariesInZoneComeFirstInRingOrder() {
        var ring = ring(response -> response.setPrimaries(0, 1)
                .setPrimaries(1, 0)
                .setPrimaries(3, 1)
                .setPrimaries(4, 0));
        var key = Keys.toWire("k");
        assertArrayEquals(new int[] {1, 2, 0}, ring.primaries("b", key, "b"));
        assertArrayEquals(new int[] {1, 0, 2}, ring.primaries("b", key, "elsewhere"));
        // A client without a zone does not prefer a member without one.
        assertArrayEquals(new int[] {1, 0, 2}, ring.primaries("b", key, ""));
    }

    @Test
    void epochsAreComparedOnlyWithinCluster() {
        var ring = ring(response -> {});
        var next = ring(response -> response.getRingBuilder().setEpoch(6));
        var foreign =
                ring(response -> response.getRingBuilder().setEpoch(6).setClusterId(ByteString.copyFrom(new byte[16])));
        assertTrue(ring.isOlderThan(next));
        assertFalse(next.isOlderThan(ring) || ring.isOlderThan(ring) || ring.isOlderThan(foreign));
        assertEquals("00112233-4455-6677-8899-aabbccddeeff", ring.clusterUuid());
    }
}
