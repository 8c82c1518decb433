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
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntPredicate;
import java.util.stream.IntStream;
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
    void batchThatMakesProgressDoesNotUseRetryBudget() throws IOException {
        try (var node = new FakeNode(index -> false, index -> false);
                var kv = node.connect()) {
            kv.deleteMany(IntStream.range(0, 13).mapToObj(i -> "k" + i).toList());
            assertEquals(13, node.requests.get());
        }
    }

    @Test
    void batchWithoutProgressUsesRetryBudget() throws IOException {
        try (var node = new FakeNode(index -> false, index -> true);
                var kv = node.connect()) {
            var error = assertThrows(UnavailableException.class, () -> kv.deleteMany(List.of("a", "b")));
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

    /**
     * A node that holds, rejects or serves each call, depending on its index. It accepts at most one delete of a
     * stream.
     */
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
                    })
                    .addMethod(Methods.SERVE, (call, headers) -> {
                        respondToDeletes(call, isRejected.test(requests.getAndIncrement()) ? 0 : 1);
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

        private static void respondToDeletes(ServerCall<Kv.Requests, Kv.Responses> call, int accepted) {
            var overloaded = Kv.Error.newBuilder()
                    .setCode(Status.Code.RESOURCE_EXHAUSTED.value())
                    .setReason("OVERLOADED");
            var message = Kv.Responses.newBuilder();
            for (int id = 1; id <= 100; id++) {
                var response = message.addResponsesBuilder().setId(id);
                if (id <= accepted) {
                    response.setDelete(Kv.DeleteResponse.getDefaultInstance());
                } else {
                    response.setError(overloaded);
                }
            }
            call.sendHeaders(new Metadata());
            call.sendMessage(message.build());
            call.close(Status.OK, new Metadata());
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
