package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.TIMEOUT;
import static rs.dynamo.kv.Eventually.until;
import static rs.dynamo.kv.Eventually.untilRouted;

import java.io.IOException;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.logging.Logger;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

/** Tests of routing, streams and hedging with real nodes. */
@Ring(nodes = 3)
class RoutingTest {
    private static final Duration HOUR = Duration.ofHours(1);

    private static String coordinator(Found found) {
        return found.reply.getInfo().getCoordinator();
    }

    /** Closes the connections to the endpoints, so that only requests to members can succeed. */
    private static void closeEndpoints(Client kv) {
        kv.bucket.cluster().nodes.close();
    }

    private static void checkSingleKeyCalls(Client kv) {
        kv.put(kv.put("a", "x"), "y");
        assertEquals("y", kv.getAndTouch("a", HOUR, 0.01).text());
        kv.delete("a");
        assertTrue(kv.get("a").isAbsent());
        kv.replace(kv.create("b", "x"), "y");
        kv.deleteIf(kv.getLinearizable("b"));
        byte[] large = new byte[100_000];
        kv.put("large", large);
        assertArrayEquals(large, kv.get("large").value());
    }

    @Test
    void requestsGoToFirstPrimaryWithoutEndpoints(LocalRing ring) {
        try (var client = ring.builder().hedging(false).open()) {
            var kv = Eventually.withLongTimeouts(client);
            untilRouted(kv, "a");
            closeEndpoints(kv);
            checkSingleKeyCalls(kv);
            // Any other node would have forwarded a conditional write.
            for (int i = 0; i < 20; i++) {
                assertEquals(0, kv.create("key-" + i, "x").reply.getInfo().getHops());
            }
        }
    }

    @Test
    void readsStayInZone(LocalRing ring) {
        try (var client = ring.builder().zone("zone-b").hedging(false).open()) {
            var kv = Eventually.withLongTimeouts(client);
            untilRouted(kv, "a");
            for (int i = 0; i < 20; i++) {
                assertEquals("node-2", coordinator(kv.get("key-" + i)));
            }
        }
    }

    @Test
    void hedgesHideFrozenNode(LocalRing ring) throws Exception {
        // No attempt times out, so only a hedge can complete a request that goes to the frozen node.
        try (var kv =
                ring.builder().zone("zone-b").timeout(HOUR).attemptTimeout(HOUR).open()) {
            untilRouted(kv, "a");
            kv.put("session", "alice", Duration.ofMinutes(10));
            ring.pause("node-2");
            var async = kv.async();
            var calls = IntStream.range(0, 8)
                    .boxed()
                    .flatMap(i -> Stream.of(
                            async.get("session"),
                            async.getAndTouch("session", HOUR, 0.01),
                            async.put("put-" + i, "alice"),
                            async.create("create-" + i, "alice")))
                    .toList();
            for (var call : calls) {
                assertEquals("alice", call.get(TIMEOUT.toSeconds(), SECONDS).text());
            }
            ring.resume("node-2");
            until(() -> coordinator(kv.get("a")).equals("node-2"));
            for (int i = 0; i < 8; i++) {
                assertEquals(
                        List.of("alice"),
                        kv.withQuorum(Quorum.DEFAULT.r(3)).get("put-" + i).texts());
            }
        }
    }

    @Test
    void restartedNodeGetsNewStream(LocalRing ring) {
        try (var client = ring.builder().zone("zone-b").open()) {
            var kv = Eventually.withLongTimeouts(client);
            untilRouted(kv, "a");
            ring.kill("node-2");
            kv.put("a", "x");
            ring.restart("node-2");
            untilRouted(kv, "a");
            closeEndpoints(kv);
            until(() -> coordinator(kv.get("a")).equals("node-2"));
        }
    }

    @Test
    void clientBehindProxyUsesItsEndpointAndWarnsOnce(LocalRing ring) {
        var memberLookups = new AtomicInteger();
        var builder = ring.builder()
                .zone("nowhere")
                .endpoint("http://" + ring.endpoint().split(",")[0].replace("127.0.0.1", "proxy.test"));
        builder.resolver = host -> {
            if (host.equals("proxy.test")) {
                return InetAddress.getAllByName("127.0.0.1");
            }
            memberLookups.incrementAndGet();
            throw new UnknownHostException(host);
        };
        var warnings = new CopyOnWriteArrayList<String>();
        var logger = Logger.getLogger("rs.dynamo.kv");
        logger.setFilter(record -> !warnings.add(record.getMessage()));
        try (var client = builder.open()) {
            var kv = Eventually.withLongTimeouts(client);
            // Each of the three members fails four times.
            until(() -> kv.get("a").isAbsent() && memberLookups.get() >= 12 && warnings.size() >= 2);
            checkSingleKeyCalls(kv);
        } finally {
            logger.setFilter(null);
        }
        assertEquals(2, warnings.size(), warnings::toString);
        assertEquals("no member is in the client's zone \"nowhere\"; check DYNAMO_ZONE", warnings.get(0));
        assertTrue(warnings.get(1).startsWith("cannot connect to member node-"), warnings::toString);
    }

    @Test
    void toleranceSkipsRenewalAndLogoutHolds(Client client) {
        var kv = Eventually.withLongTimeouts(client);
        kv.put("a", "alice", HOUR);
        var expiry = kv.get("a").expiresAt().orElseThrow();
        kv.getAndTouch("a", HOUR.plusMinutes(1), 0.5);
        assertEquals(Optional.of(expiry), kv.get("a").expiresAt());
        kv.getAndTouch("a", HOUR.multipliedBy(2), 0.01);
        assertTrue(kv.get("a").expiresAt().orElseThrow().isAfter(expiry.plusSeconds(3000)));
        kv.delete("a");
        assertTrue(kv.getAndTouch("a", HOUR, 0.01).isAbsent());
        for (double invalid : new double[] {-0.1, 1, Double.NaN}) {
            assertThrows(InvalidException.class, () -> kv.getAndTouch("a", HOUR, invalid));
        }
    }

    @Test
    @Ring(tls = true)
    void interruptEndsCallOnStream(Client client, LocalRing ring) {
        var kv = Eventually.withLongTimeouts(client);
        Member member = untilRouted(kv, "a").get(0);
        ring.pause("all");
        Thread caller = Thread.currentThread();
        var interrupter = CompletableFuture.runAsync(() -> {
            until(member::isOverdue);
            caller.interrupt();
        });
        var error = assertThrows(UnavailableException.class, () -> kv.put("a", "x"));
        assertTrue(Thread.interrupted());
        interrupter.join();
        assertEquals("INTERRUPTED", error.reason());
        assertEquals(Optional.of(Outcome.UNKNOWN), error.outcome());
    }

    @Test
    @Ring(tls = true)
    void closeLetsRequestsInFlightComplete(Client client, LocalRing ring) {
        var kv = Eventually.withLongTimeouts(client);
        Member member = untilRouted(kv, "a").get(0);
        ring.pause("all");
        var put = kv.async().put("a", "x");
        until(member::isOverdue);
        kv.close();
        assertThrows(InvalidException.class, () -> kv.get("a"));
        until(() -> !member.isReady());
        ring.resume("all");
        assertEquals("x", put.join().text());
    }

    @Test
    @Ring(tls = true)
    void streamsUseTlsAndFollowToken(LocalRing ring, @TempDir Path directory) throws IOException {
        for (String name : List.of("ca.crt", "tls.crt", "tls.key")) {
            Files.copy(ring.credentials().orElseThrow().resolve(name), directory.resolve(name));
        }
        try (var client = ring.builder().credentials(directory).open()) {
            var kv = Eventually.withLongTimeouts(client);
            untilRouted(kv, "a");
            Files.writeString(directory.resolve("token"), "no.such.token");
            until(() -> kv.async()
                    .get("a")
                    .handle((found, error) -> error instanceof DeniedException)
                    .join());
            Files.delete(directory.resolve("token"));
            untilRouted(kv, "a");
            closeEndpoints(kv);
            checkSingleKeyCalls(kv);
        }
    }
}
