package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.TIMEOUT;
import static rs.dynamo.kv.Eventually.until;

import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntPredicate;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.internal.Kv;

/** Tests of the retry budget for OVERLOADED rejections. The initial budget allows 10 retries. */
class OverloadTest {
    @Test
    void rejectionsDuringBurstDoNotUseRetryBudget() throws IOException {
        // Request 0 stays in flight, and the next 12 are rejected.
        try (var node = new FakeNode(index -> index == 0, index -> index <= 12);
                var kv = node.connect()) {
            var pending = kv.async().get("pending");
            until(() -> node.requests.get() == 1);
            assertTrue(kv.get("a").isAbsent());
            assertEquals(14, node.requests.get());
            pending.cancel(false);
        }
    }

    @Test
    void rejectionsOfSingleRequestUseRetryBudget() throws IOException {
        try (var node = new FakeNode(index -> false, index -> index <= 12);
                var kv = node.connect()) {
            var error = assertThrows(UnavailableException.class, () -> kv.get("a"));
            assertEquals("OVERLOADED", error.reason());
            assertEquals(11, error.attempts());
        }
    }

    @Test
    void retriesAreFreeOnlyUntilLimitReachesMinimum() {
        var limiter = new ConcurrencyLimiter();
        assertTrue(limiter.acquire(false, TIMEOUT.toNanos()).join());
        for (int limit = 64; limit > 8; limit--) {
            assertTrue(limiter.acquire(false, TIMEOUT.toNanos()).join());
            assertTrue(limiter.release(true));
        }
        assertTrue(limiter.acquire(false, TIMEOUT.toNanos()).join());
        assertFalse(limiter.release(true));
    }

    /** A node that holds, rejects or serves each Get, depending on the request's index. */
    private static final class FakeNode implements AutoCloseable {
        final AtomicInteger requests = new AtomicInteger();
        private final Server server;

        FakeNode(IntPredicate isHeld, IntPredicate isRejected) throws IOException {
            var service = ServerServiceDefinition.builder("dynamo.v1.KeyValue")
                    .addMethod(Methods.GET, (call, headers) -> {
                        int index = requests.getAndIncrement();
                        if (!isHeld.test(index)) {
                            respond(call, isRejected.test(index));
                        }
                        return new ServerCall.Listener<>() {};
                    });
            server = NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
                    .addService(service.build())
                    .build()
                    .start();
        }

        private static void respond(ServerCall<Kv.GetRequest, Kv.GetResponse> call, boolean isRejected) {
            var trailers = new Metadata();
            if (isRejected) {
                trailers.put(Metadata.Key.of("dynamo-reason", Metadata.ASCII_STRING_MARSHALLER), "OVERLOADED");
                call.close(Status.RESOURCE_EXHAUSTED, trailers);
            } else {
                call.sendHeaders(new Metadata());
                call.sendMessage(Kv.GetResponse.getDefaultInstance());
                call.close(Status.OK, trailers);
            }
        }

        Client connect() {
            return Client.builder()
                    .endpoint("http://127.0.0.1:" + server.getPort())
                    .timeout(Duration.ofMinutes(4))
                    .attemptTimeout(Duration.ofMinutes(2))
                    .open();
        }

        @Override
        public void close() {
            server.shutdownNow();
        }
    }
}
