package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;
import static rs.dynamo.kv.Eventually.until;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Consumer;
import java.util.function.IntFunction;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

/** Runs the examples of README.md. `clients/java/test installed` also runs the first one with the built artifacts. */
@Ring(nodes = 3)
class ReadmeTest {
    private static final int REQUESTS = 4;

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
    void recipesSurviveFaults(Client client, LocalRing ring) {
        var setup = Eventually.withLongTimeouts(client);
        String prefix = client.bucket.name();
        Map.of("-sessions", Policy.LWW, "-baskets", Policy.MAP, "-limits", Policy.COUNTER, "-flags", Policy.LWW)
                .forEach((suffix, policy) -> setup.withBucket(prefix + suffix)
                        .ensureBucket(policy, suffix.equals("-sessions") ? Duration.ofMinutes(30) : null));
        var kv = client.withTimeouts(Duration.ofSeconds(2), Duration.ofMillis(500));
        Object sessions = examples.get("Sessions").newInstance(kv.withBucket(prefix + "-sessions"));
        Object carts = examples.get("Carts").newInstance(kv.withBucket(prefix + "-baskets"));
        Object limiter = examples.get("RateLimiter")
                .newInstance(kv.withBucket(prefix + "-limits"), REQUESTS, Duration.ofHours(1));
        var flags = kv.withBucket(prefix + "-flags");
        var isOpen = new AtomicBoolean();
        var following = (CompletableFuture<?>)
                examples.get("FeatureFlag").call(null, "follow", flags, (Consumer<Boolean>) isOpen::set);
        var rounds = new AtomicInteger();
        var isDone = new AtomicBoolean();
        Runnable repeat = () -> {
            for (; !isDone.get(); rounds.incrementAndGet()) {
                String key = "round-" + rounds.get();
                checkSessions(examples.get("Sessions"), sessions);
                checkCarts(examples.get("Carts"), carts, key);
                checkRateLimiter(examples.get("RateLimiter"), limiter, key);
                checkLock(examples.get("Jobs"), kv, key, ring);
                boolean shouldOpen = rounds.get() % 2 == 0;
                flags.put("shop", shouldOpen ? "open" : "closed");
                until(() -> isOpen.get() == shouldOpen);
            }
        };
        var load = CompletableFuture.runAsync(repeat, Threads.POOL);
        var faults = new ArrayList<Runnable>(List.of(() -> {}));
        for (String node : List.of("node-1", "node-2", "node-3")) {
            faults.add(() -> {
                ring.shutDown(node);
                ring.restart(node);
            });
        }
        faults.addAll(List.of(() -> ring.kill("node-1"), () -> ring.restart("node-1")));
        faults.addAll(List.of(() -> ring.pause("node-2"), () -> ring.resume("node-2")));
        try {
            for (Runnable fault : faults) {
                fault.run();
                int target = rounds.get() + 2;
                until(() -> rounds.get() >= target || load.isDone());
            }
        } finally {
            isDone.set(true);
            load.join();
        }
        assertTrue(following.cancel(false), "the watch has ended early");
    }

    /** Makes a request three times, and interrupts it early. A request that finishes in time succeeds. */
    private static void interruptEarly(Runnable request) {
        for (long micros : new long[] {0, 1000, 5000}) {
            var call = new FutureTask<Void>(request, null);
            var thread = new Thread(call);
            thread.start();
            LockSupport.parkNanos(micros * 1000);
            thread.interrupt();
            try {
                call.get();
            } catch (ExecutionException | InterruptedException error) {
                assertEquals(
                        "INTERRUPTED",
                        assertInstanceOf(UnavailableException.class, error.getCause())
                                .reason());
            }
        }
    }

    private static void checkLock(ReadmeExample example, Client kv, String name, LocalRing ring) {
        Object jobs = example.newInstance(kv);
        var journal = Collections.synchronizedList(new ArrayList<Long>());
        inParallel(i -> example.call(jobs, "exclusively", name, (Consumer<HeldLock>) lock -> {
            journal.add(lock.token());
            if (i == 0) {
                assertEquals(4, tryWithDynamoctl(ring, kv.bucket.name(), name));
            }
            journal.add(lock.token());
        }));
        var expected = journal.stream().distinct().sorted().flatMap(token -> Stream.of(token, token));
        assertEquals(expected.toList(), journal);
        assertEquals(REQUESTS, Set.copyOf(journal).size());

        Thread.currentThread().interrupt();
        Consumer<HeldLock> never = lock -> fail("an interrupted caller got the lock");
        assertThrows(UnavailableException.class, () -> example.call(jobs, "exclusively", name, never));
        assertTrue(Thread.interrupted());
        assertTrue(kv.getLinearizable(name).isAbsent());
    }

    /** Returns the exit code of one try to take the lock. */
    private static int tryWithDynamoctl(LocalRing ring, String bucket, String name) {
        String command = "dynamoctl lock %s --bucket %s --endpoint %s --wait 0s -- true";
        try {
            var rival = new ProcessBuilder(
                    command.formatted(name, bucket, ring.endpoint()).split(" "));
            return rival.start().onExit().join().exitValue();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static void checkSessions(ReadmeExample example, Object sessions) {
        Object token = example.call(sessions, "login", "alice");
        assertEquals(true, example.call(sessions, "save", token, "bob"));
        assertEquals(Collections.nCopies(REQUESTS, "bob"), inParallel(i -> example.call(sessions, "userOf", token)));
        interruptEarly(() -> example.call(sessions, "save", token, "eve"));
        inParallel(i -> i % 2 == 0
                ? example.call(sessions, "save", token, "eve")
                : example.call(sessions, i == 1 ? "logout" : "userOf", token));
        assertEquals(false, example.call(sessions, "save", token, "eve"));
        inParallel(i -> example.call(sessions, "userOf", token)).forEach(user -> assertNull(user));
        assertNull(example.call(sessions, "userOf", ""));
        example.call(sessions, "logout", "");
    }

    private static void checkCarts(ReadmeExample example, Object carts, String user) {
        inParallel(i -> example.call(carts, "add", user, i % 2 == 0 ? "eggs" : "tea", 2));
        inParallel(i -> example.call(carts, "setQuantity", user, "eggs", 3));
        example.call(carts, "add", user, "eggs", 2);
        assertEquals(Map.of("eggs", 5L, "tea", 4L), example.call(carts, "quantities", user));
        interruptEarly(() -> example.call(carts, "add", user, "tea", 1));
        var cart = (Map<?, ?>) example.call(carts, "quantities", user);
        assertTrue(Set.<Object>of(4L, 5L, 6L, 7L).contains(cart.get("tea")), cart.toString());
    }

    private static void checkRateLimiter(ReadmeExample example, Object limiter, String user) {
        assertEquals(
                Collections.nCopies(REQUESTS, Duration.ZERO),
                inParallel(i -> example.call(limiter, "retryAfter", user)));
        interruptEarly(() -> example.call(limiter, "retryAfter", user + "-interrupted"));
        assertEquals(Duration.ZERO, example.call(limiter, "retryAfter", user + "-interrupted"));
        // The coordinator may lag behind the other replicas.
        until(() -> {
            long minutes = ((Duration) example.call(limiter, "retryAfter", user)).toMinutes();
            return minutes > 50 && minutes < 60;
        });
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
