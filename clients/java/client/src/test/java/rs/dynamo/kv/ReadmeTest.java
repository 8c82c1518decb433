package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Predicate;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

/** The examples of README.md. `clients/java/test installed` runs the first one. */
@Ring(tls = true)
class ReadmeTest {
    @Test
    void thisFileHasAllExamples() throws IOException {
        String here = Files.readString(Path.of("src/test/java/rs/dynamo/kv/ReadmeTest.java"))
                .replaceAll("\\s", "");
        var examples = Pattern.compile("(?s)```java(.*?)```")
                .matcher(Files.readString(Path.of("../README.md")))
                .results()
                .skip(1)
                .map(match -> match.group(1))
                .toList();
        assertEquals(6, examples.size());
        examples.forEach(example -> assertTrue(here.contains(example.replaceAll("\\s", "")), example));
    }

    @Test
    void aCart(Client client) {
        var carts = Eventually.patient(client);
        carts.ensureBucket(Policy.SET);
        var cart = carts.set("alice");
        cart.add("milk", "eggs");
        cart.remove("eggs");

        assertEquals(Set.of("milk"), cart.members());
    }

    record Sessions(Client kv) {
        Sessions {
            kv.ensureBucket(Policy.LWW, Duration.ofMinutes(30));
        }

        String login(String user) {
            return kv.put(UUID.randomUUID().toString(), user).key();
        }

        String userOf(String token) {
            if (token.isEmpty() || token.length() > 100) {
                return null; // a cookie can hold anything
            }
            return kv.getAndTouch(token, Duration.ofMinutes(30)).textOr(null);
        }

        void logout(String token) {
            kv.delete(token);
        }
    }

    @Test
    void aSessionStore(Client client) {
        var sessions = new Sessions(Eventually.patient(client));
        String token = sessions.login("alice");
        assertEquals("alice", sessions.userOf(token));
        assertTrue(IntStream.range(0, 20).parallel().allMatch(i -> "alice".equals(sessions.userOf(token))));
        assertTrue(client.get(token).expiresAt().isPresent());
        sessions.logout(token);
        assertNull(sessions.userOf(token));
    }

    @Test
    void aRateLimiter(Client client) {
        var limits = Eventually.patient(client);
        limits.ensureBucket(Policy.COUNTER, Duration.ofMinutes(2));
        Predicate<String> allowed = user ->
                limits.counter(user + ":" + System.currentTimeMillis() / 60_000).add(1) <= 100;

        // A new minute may begin on the way.
        assertTrue(IntStream.range(0, 201)
                        .filter(i -> !allowed.test("alice"))
                        .findFirst()
                        .orElseThrow()
                >= 100);
    }

    @Test
    void aFlag(Client client) {
        var flags = Eventually.patient(client);
        var open = new AtomicBoolean();
        flags.watch("shop").listen(now -> open.set(now.texts().contains("open")));

        flags.add("shop", "closed");
        flags.add("shop", "open");
        Eventually.until(open::get);
        flags.delete("shop");
        Eventually.until(() -> !open.get());

        flags.put("shop/north", "open");
        var all = new HashMap<String, String>();
        try (var watch = flags.watchPrefix("shop/")) {
            for (Event event : watch) {
                if (event instanceof Found found) {
                    all.compute(
                            found.key(),
                            (key, before) -> found.isPresent() ? found.texts().get(0) : null);
                } else {
                    break; // Event.Ready: all that was there has been told. Changes would follow
                }
            }
        }

        assertEquals(Map.of("shop/north", "open"), all);
    }

    @Test
    @Ring(nodes = 3)
    void aCrash(Client kv, LocalRing ring) {
        ring.kill("node-1"); // also pause, resume and restart
        kv.put("alice", "milk");
        assertEquals("milk", kv.get("alice").text());
    }
}
