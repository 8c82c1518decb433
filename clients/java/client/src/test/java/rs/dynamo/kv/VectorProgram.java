package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.TreeSet;

/** The program that clients/vectors/README.md describes. */
final class VectorProgram {
    private static final Map<String, Object> DONE = Map.of("done", true);

    private record Line(
            String call,
            String endpoint,
            String bucket,
            long operation_ms,
            long attempt_ms,
            long silence_ms,
            String key,
            List<String> keys,
            String prefix,
            String value,
            long ttl_ms,
            boolean seen,
            String item,
            long by,
            String[] members,
            String conflict,
            int take,
            long pause_ms,
            Map<String, Object> quorum) {}

    private final Map<String, Found> last = new HashMap<>();
    private Client opened;

    public static void main(String[] arguments) throws IOException, InterruptedException {
        var gson = new Gson();
        var program = new VectorProgram();
        var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        var out = new PrintStream(System.out, true, UTF_8);
        for (String line = in.readLine(); line != null; line = in.readLine()) {
            try {
                out.println(gson.toJson(program.answer(gson.fromJson(line, Line.class))));
            } catch (DynamoException error) {
                out.println(gson.toJson(Map.of("error", plain(error))));
            }
        }
    }

    private Map<String, ?> answer(Line line) throws InterruptedException {
        Client kv = opened == null ? null : opened.withQuorum(quorum(line));
        String key = line.key();
        Duration ttl = line.ttl_ms() == 0 ? null : Duration.ofMillis(line.ttl_ms());
        return switch (line.call()) {
            case "open" -> done(() -> open(line));
            case "get" -> found(kv.get(key));
            case "get_many" -> {
                var many = new HashMap<String, Object>();
                kv.getMany(line.keys()).forEach((name, found) -> many.put(name, plain(found)));
                yield Map.of("many", many);
            }
            case "keys" -> Map.of("keys", kv.keys(line.prefix()).toList());
            case "put" ->
                found(line.seen() ? kv.put(last.get(key), line.value(), ttl) : kv.put(key, line.value(), ttl));
            case "add" -> found(kv.add(key, line.value(), ttl));
            case "delete" -> done(line.seen() ? () -> kv.delete(last.get(key)) : () -> kv.delete(key));
            case "update" -> found(kv.updateText(key, values -> union(values, line.item()), ttl));
            case "create" -> found(kv.create(key, line.value(), ttl));
            case "replace" -> found(kv.replace(last.get(key), line.value(), ttl));
            case "touch" -> found(kv.touch(last.get(key), ttl));
            case "get_and_touch" -> found(kv.getAndTouch(key, ttl));
            case "counter_add" -> Map.of("number", kv.counter(key).add(line.by()));
            case "counter_get" -> Map.of("number", kv.counter(key).get());
            case "set_add" -> done(() -> kv.set(key).add(line.members()));
            case "set_remove" -> done(() -> kv.set(key).remove(line.members()));
            case "set_members" -> Map.of("members", List.copyOf(kv.set(key).members()));
            case "ensure_bucket" ->
                done(() -> kv.ensureBucket(Policy.valueOf(line.conflict().toUpperCase(Locale.ROOT)), ttl));
            case "watch" -> follow(kv.watch(key), line);
            case "watch_prefix" -> follow(kv.watchPrefix(line.prefix()), line);
            default -> throw new IllegalArgumentException(line.call());
        };
    }

    static String union(List<String> values, String item) {
        var all = new TreeSet<>(List.of(item));
        values.forEach(value -> all.addAll(List.of(value.split(","))));
        return String.join(",", all);
    }

    private void open(Line line) {
        if (opened != null) {
            opened.close();
        }
        var builder = Client.builder()
                .endpoint("http://" + line.endpoint())
                .bucket(line.bucket())
                .timeout(Duration.ofMillis(line.operation_ms()))
                .attemptTimeout(Duration.ofMillis(line.attempt_ms()));
        builder.silence = Duration.ofMillis(line.silence_ms());
        opened = builder.quorum(quorum(line)).open();
    }

    private static Quorum quorum(Line line) {
        var quorum = Quorum.DEFAULT;
        for (var field : Objects.requireNonNullElse(line.quorum(), Map.<String, Object>of())
                .entrySet()) {
            int count = field.getValue() instanceof Number number ? number.intValue() : 0;
            var level = field.getValue() instanceof String name
                    ? Quorum.Level.valueOf(name.toUpperCase(Locale.ROOT))
                    : null;
            quorum = switch (field.getKey()) {
                case "r" -> level == null ? quorum.r(count) : quorum.r(level);
                case "w" -> level == null ? quorum.w(count) : quorum.w(level);
                case "pr" -> level == null ? quorum.pr(count) : quorum.pr(level);
                case "pw" -> level == null ? quorum.pw(count) : quorum.pw(level);
                case "dw" -> level == null ? quorum.dw(count) : quorum.dw(level);
                default -> throw new IllegalArgumentException(field.getKey());
            };
        }
        return quorum;
    }

    private static Map<String, ?> follow(Watch<?> watch, Line line) throws InterruptedException {
        var told = new ArrayList<Object>();
        try (watch) {
            for (Event event : watch) {
                told.add(event instanceof Found found ? plain(found) : Map.of("ready", true));
                if (told.size() == line.take()) {
                    break;
                }
                Thread.sleep(line.pause_ms());
            }
            return Map.of("told", told, "followed", watch.followed(), "replicas", watch.replicas());
        } catch (DynamoException error) {
            return Map.of("told", told, "error", plain(error));
        }
    }

    private static Map<String, ?> done(Runnable call) {
        call.run();
        return DONE;
    }

    private Map<String, ?> found(Found found) {
        last.put(found.key(), found);
        return Map.of("found", plain(found));
    }

    private static Map<String, ?> plain(Found found) {
        return Map.of(
                "key",
                found.key(),
                "values",
                found.texts(),
                "context",
                new String(found.context(), UTF_8),
                "deleted",
                found.deleted(),
                "expires_at_ms",
                found.expiresAt().map(Instant::toEpochMilli).orElse(0L));
    }

    private static Map<String, ?> plain(DynamoException error) {
        String kind = error.getClass().getSimpleName().replace("Exception", "").toLowerCase(Locale.ROOT);
        var plain = new HashMap<String, Object>(Map.of(
                "kind",
                kind,
                "message",
                error.getMessage(),
                "operation",
                error.operation(),
                "bucket",
                error.bucket(),
                "key",
                error.key(),
                "reason",
                error.reason(),
                "node",
                error.node(),
                "attempts",
                error.attempts()));
        error.outcome().ifPresent(outcome -> plain.put("outcome", outcome.name().toLowerCase(Locale.ROOT)));
        if (error instanceof ConflictException conflict) {
            plain.put("there", plain(conflict.there()));
        }
        return plain;
    }
}
