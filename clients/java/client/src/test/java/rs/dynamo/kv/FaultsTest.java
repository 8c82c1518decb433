package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.TIMEOUT;
import static rs.dynamo.kv.Eventually.until;
import static rs.dynamo.kv.Eventually.untilGetFails;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.UnknownHostException;
import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

/** Tests with nodes that freeze, crash or change their address. */
@Ring(nodes = 3)
class FaultsTest {
    @Test
    void incrementsSucceedAndCountOnceWithFrozenNode(Client client, LocalRing ring) {
        Eventually.withLongTimeouts(client).ensureBucket(Policy.COUNTER);
        var visits = client.withTimeouts(TIMEOUT, Duration.ofMillis(500)).counter("visits");
        for (int i = 0; i < 30; i++) {
            if (i == 10) {
                ring.pause("node-2");
            }
            visits.add(1);
        }
        assertEquals(30, visits.get());
    }

    @Test
    @Ring(tls = true)
    void interruptEndsCallAndReportsOutcome(Client client, LocalRing ring) {
        var kv = Eventually.withLongTimeouts(client);
        kv.ensureBucket(Policy.COUNTER);
        ring.pause("all");
        Thread caller = Thread.currentThread();
        var interrupter = CompletableFuture.runAsync(() -> {
            until(() -> caller.getState() == Thread.State.WAITING
                    && kv.bucket.cluster().nodes.all().get(0).inFlight.get() > 0);
            caller.interrupt();
        });
        var error =
                assertThrows(UnavailableException.class, () -> kv.counter("n").add(1));
        assertTrue(Thread.interrupted());
        interrupter.join();
        assertEquals("INTERRUPTED", error.reason());
        assertEquals(Optional.of(Outcome.UNKNOWN), error.outcome());
        assertTrue(error.details.retryAge().nextAttempt().getRetryAgeMs() > 0);
        // A retry that fails before it is sent still carries the attempts of the first call.
        var hurried = kv.withTimeouts(Duration.ofNanos(2), TIMEOUT).counter("n");
        var unsent = assertThrows(UnavailableException.class, () -> hurried.add(1, error));
        assertTrue(unsent.details.retryAge().nextAttempt().getRetryAgeMs() > 0);
        ring.resume("all");
        assertEquals(1, kv.counter("n").add(1, unsent));
    }

    @Test
    void hostNameIsResolvedAgainAfterFailure(LocalRing ring) throws IOException {
        var address = new AtomicReference<String>();
        String first = ring.endpoint().split(",")[0];
        int port = Integer.parseInt(first.substring(first.lastIndexOf(':') + 1));
        var builder = ring.builder().endpoint("http://my_nodes.test:" + port);
        builder.resolver = host -> {
            if (address.get() == null) {
                throw new UnknownHostException(host);
            }
            return InetAddress.getAllByName(address.get());
        };
        try (var kv = builder.open();
                var unlistened = new Socket()) {
            untilGetFails(kv, error -> error.getMessage().contains("cannot resolve my_nodes.test"));
            // The socket is bound but not listening, so connections are refused.
            unlistened.bind(new InetSocketAddress("127.0.0.2", port));
            address.set("127.0.0.2");
            untilGetFails(kv, error -> error.node().startsWith("127.0.0.2:"));
            address.set("127.0.0.1");
            assertTrue(Eventually.withLongTimeouts(kv).get("a").isAbsent());
        }
    }
}
