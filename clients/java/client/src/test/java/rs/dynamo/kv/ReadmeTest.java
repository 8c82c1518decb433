package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.TIMEOUT;
import static rs.dynamo.kv.Eventually.until;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.PrintStream;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.function.IntFunction;
import java.util.stream.IntStream;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

/** Runs the examples of README.md. `clients/java/test installed` also runs the first one with the built artifacts. */
@Ring(nodes = 3)
class ReadmeTest {
    private static final int REQUESTS = 12;

    private static Map<String, ReadmeExample> examples;

    @BeforeAll
    static void compile(@TempDir Path directory) throws IOException, ClassNotFoundException {
        examples = ReadmeExample.compileAll(directory);
    }

    @Test
    void everyExampleRunsAndPrintsDocumentedOutput(Client kv, LocalRing ring) {
        ReadmeExample.ring = ring;
        assertFalse(examples.isEmpty());
        examples.forEach((name, example) -> {
            var tests = example.methods().stream()
                    .filter(method -> method.isAnnotationPresent(Test.class))
                    .toList();
            if (tests.isEmpty()) {
                assertEquals(example.expectedOutput(), runMain(example), name);
            }
            for (var test : tests) {
                example.call(example.newInstance(), test.getName(), Eventually.withLongTimeouts(kv), ring);
                ring.heal();
            }
        });
    }

    @Test
    void recipesHandleParallelRequests(Client client) {
        var kv = Eventually.withLongTimeouts(client);
        checkRecipes(kv, () -> {});
    }

    @Test
    void recipesHandleParallelRequestsWithFrozenNode(Client client, LocalRing ring) {
        var kv = client.withTimeouts(TIMEOUT.multipliedBy(4), Duration.ofSeconds(2));
        checkRecipes(kv, () -> ring.pause("node-3"));
    }

    @Test
    void holderOfExpiredLeaseIsFencedOff(Client client) {
        var kv = Eventually.withLongTimeouts(client);
        var example = examples.get("Leases");
        Object leases = example.newInstance(kv, Duration.ofHours(1));
        var expired = (Found) example.call(example.newInstance(kv, Duration.ofMillis(200)), "acquire", "job", "paused");
        until(() -> kv.getLinearizable("job").isAbsent());
        var current = (Found) example.call(leases, "acquire", "job", "successor");
        assertTrue(current.fencingToken() > expired.fencingToken());
        assertThrows(ConflictException.class, () -> example.call(leases, "renew", expired));
        assertThrows(ConflictException.class, () -> example.call(leases, "release", expired));
        example.call(leases, "release", current);
    }

    private static void checkRecipes(Client kv, Runnable injectFault) {
        String prefix = kv.bucket.name();
        Object sessions = examples.get("Sessions").newInstance(kv.withBucket(prefix + "-sessions"));
        Object carts = examples.get("Carts").newInstance(kv.withBucket(prefix + "-baskets"));
        Client limits = kv.withBucket(prefix + "-limits");
        Object limiter = examples.get("RateLimiter").newInstance(limits, 5, Duration.ofHours(1));
        injectFault.run();
        checkSessions(examples.get("Sessions"), sessions);
        checkCarts(examples.get("Carts"), carts);
        checkRateLimiter(examples.get("RateLimiter"), limiter, limits);
        checkLeases(examples.get("Leases"), examples.get("Leases").newInstance(kv, Duration.ofHours(1)));
    }

    private static void checkLeases(ReadmeExample example, Object leases) {
        long highest = 0;
        for (int round = 0; round < 3; round++) {
            var results = inParallel(i -> {
                try {
                    return example.call(leases, "acquire", "job", "worker-" + i);
                } catch (ConflictException held) {
                    return null;
                }
            });
            var holders = results.stream().filter(Objects::nonNull).toList();
            assertEquals(1, holders.size());
            var lease = (Found) holders.get(0);
            var renewed = (Found) example.call(leases, "renew", lease);
            assertTrue(highest < lease.fencingToken() && lease.fencingToken() < renewed.fencingToken());
            highest = renewed.fencingToken();
            example.call(leases, "release", renewed);
        }
    }

    private static void checkSessions(ReadmeExample example, Object sessions) {
        Object token = example.call(sessions, "login", "alice");
        assertEquals(Collections.nCopies(REQUESTS, "alice"), inParallel(i -> example.call(sessions, "userOf", token)));
        inParallel(i -> example.call(sessions, i == REQUESTS / 2 ? "logout" : "userOf", token));
        inParallel(i -> example.call(sessions, "userOf", token)).forEach(user -> assertNull(user));
        assertNull(example.call(sessions, "userOf", ""));
        example.call(sessions, "logout", "");
    }

    private static void checkCarts(ReadmeExample example, Object carts) {
        inParallel(i -> example.call(carts, "add", "alice", "item-" + i, 2));
        var expected = new HashMap<String, Long>();
        IntStream.range(0, REQUESTS).forEach(i -> expected.put("item-" + i, 2L));
        assertEquals(expected, example.call(carts, "items", "alice"));
    }

    private static void checkRateLimiter(ReadmeExample example, Object limiter, Client limits) {
        // Concurrent requests may exceed the limit, but none is rejected below it.
        assertTrue(Collections.frequency(inParallel(i -> example.call(limiter, "allow", "alice")), true) >= 5);
        assertEquals(REQUESTS, limits.counter("alice").get());
        assertTrue(limits.get("alice").expiresAt().isPresent());
        until(() -> example.call(limiter, "allow", "alice").equals(false));
        assertEquals(true, example.call(limiter, "allow", "bob"));
    }

    private static List<Object> inParallel(IntFunction<Object> request) {
        var futures = IntStream.range(0, REQUESTS)
                .mapToObj(i -> CompletableFuture.supplyAsync(() -> request.apply(i), Threads.POOL))
                .toList();
        return futures.stream().map(CompletableFuture::join).toList();
    }

    private static List<String> runMain(ReadmeExample example) {
        var output = new ByteArrayOutputStream();
        PrintStream original = System.out;
        System.setOut(new PrintStream(output, true, UTF_8));
        try {
            example.call(null, "main", (Object) new String[0]);
        } finally {
            System.setOut(original);
        }
        return output.toString(UTF_8).lines().toList();
    }
}
