package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.gson.GsonBuilder;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;

/** The conformance test driver specified in clients/conformance/README.md. */
final class VectorProgram {
    private static final Map<String, Object> DONE = Map.of("done", true);

    private record Line(
            String call,
            String endpoint,
            String bucket,
            long operation_ms,
            long attempt_ms,
            long silence_ms,
            Boolean routing,
            Boolean hedging,
            boolean background,
            String zone,
            double tolerance,
            String key,
            List<String> keys,
            String prefix,
            String value,
            Long ttl_ms,
            Long initial_ttl_ms,
            Map<String, String> items,
            List<Change> changes,
            boolean seen,
            String item,
            long by,
            String[] members,
            String conflict,
            int take,
            long pause_ms,
            long wait_ms,
            long hold_ms,
            long cancel_ms,
            long window_ms,
            Map<String, Object> quorum) {}

    private record Change(
            String field,
            Long increment,
            String[] add,
            String[] discard,
            Boolean flag,
            String register,
            boolean remove) {}

    private final Map<String, Found> lastResults = new HashMap<>();
    private Client client;

    public static void main(String[] arguments) throws IOException, InterruptedException {
        var gson = new GsonBuilder().serializeNulls().create();
        var program = new VectorProgram();
        var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        var out = new PrintStream(System.out, true, UTF_8);
        for (String line = in.readLine(); line != null; line = in.readLine()) {
            try {
                out.println(gson.toJson(program.execute(gson.fromJson(line, Line.class))));
            } catch (DynamoException error) {
                out.println(gson.toJson(Map.of("error", toJson(error))));
            }
        }
    }

    private Map<String, ?> execute(Line line) throws InterruptedException {
        Client kv = client == null ? null : client.withQuorum(quorum(line));
        String key = line.key();
        Duration ttl = duration(line.ttl_ms());
        return switch (line.call()) {
            case "open" -> done(() -> open(line));
            case "get" -> found(kv.get(key));
            case "get_many" -> {
                var many = new HashMap<String, Object>();
                kv.getMany(line.keys()).forEach((name, found) -> many.put(name, toJson(found)));
                yield Map.of("many", many);
            }
            case "keys" -> Map.of("keys", kv.keys(line.prefix()).toList());
            case "put" ->
                found(line.seen() ? kv.put(lastResults.get(key), line.value(), ttl) : kv.put(key, line.value(), ttl));
            case "add" -> found(kv.add(key, line.value(), ttl));
            case "delete" -> done(line.seen() ? () -> kv.delete(lastResults.get(key)) : () -> kv.delete(key));
            case "update" ->
                found(kv.updateText(key, values -> union(values, line.item()), ttl, duration(line.initial_ttl_ms())));
            case "get_linearizable" -> found(kv.getLinearizable(key));
            case "delete_if" -> done(() -> kv.deleteIf(lastResults.get(key)));
            case "update_atomic" ->
                found(kv.updateAtomicText(
                        key, current -> union(current.texts(), line.item()), ttl, duration(line.initial_ttl_ms())));
            case "create" -> found(kv.create(key, line.value(), ttl));
            case "replace" -> found(kv.replace(lastResults.get(key), line.value(), ttl));
            case "touch" -> found(kv.touch(lastResults.get(key), ttl));
            case "get_and_touch" -> found(kv.getAndTouch(key, ttl, line.tolerance()));
            case "counter_add" ->
                Map.of("number", withTtls(kv.counter(key), line).add(line.by()));
            case "counter_add_in_window" -> {
                var counted = kv.counter(key).addInWindow(line.by(), duration(line.window_ms()));
                yield Map.of(
                        "number",
                        counted.count(),
                        "remaining_ms",
                        counted.remaining().toMillis());
            }
            case "put_if_present" -> Map.of("written", kv.putIfPresent(key, line.value(), ttl));
            case "lock" -> lock(kv, line);
            case "counter_get" -> Map.of("number", kv.counter(key).get());
            case "set_add" -> done(() -> withTtls(kv.set(key), line).add(line.members()));
            case "set_remove" -> done(() -> kv.set(key).remove(line.members()));
            case "set_members" -> Map.of("members", List.copyOf(kv.set(key).members()));
            case "put_many" -> done(() -> kv.putMany(line.items(), ttl));
            case "delete_many" -> done(() -> kv.deleteMany(line.keys()));
            case "status" -> {
                var status = kv.status();
                yield Map.of(
                        "cluster",
                        status.cluster(),
                        "zone",
                        status.zone(),
                        "members",
                        status.members(),
                        "connected",
                        status.connected());
            }
            case "ping" -> done(kv::ping);
            case "flag_enable" -> done(withTtls(kv.flag(key), line)::enable);
            case "flag_disable" -> done(kv.flag(key)::disable);
            case "flag_get" -> Map.of("flag", kv.flag(key).get());
            case "register_set" -> done(() -> withTtls(kv.register(key), line).set(line.value()));
            case "register_get" ->
                Collections.singletonMap("register", kv.register(key).getText());
            case "map_update" -> done(() -> withTtls(kv.map(key), line).update(changes(line)));
            case "map_get" -> Map.of("map", toJson(kv.map(key).get()));
            case "ensure_bucket" ->
                done(() -> kv.ensureBucket(Policy.valueOf(line.conflict().toUpperCase(Locale.ROOT)), ttl));
            case "watch" -> collectEvents(kv.watch(key), line);
            case "watch_prefix" -> collectEvents(kv.watchPrefix(line.prefix()), line);
            default -> throw new IllegalArgumentException(line.call());
        };
    }

    private static Map<String, ?> lock(Client kv, Line line) {
        if (line.cancel_ms() > 0) {
            CompletableFuture.delayedExecutor(line.cancel_ms(), MILLISECONDS)
                    .execute(Thread.currentThread()::interrupt);
        }
        var answer = new HashMap<String, Object>();
        try (var lock = kv.lock(line.key(), duration(line.wait_ms()), duration(line.ttl_ms()))) {
            answer.put("token", lock.token());
            var signal = lock.lost().thenApply(lost -> true);
            answer.put(
                    "signalled",
                    signal.completeOnTimeout(false, line.hold_ms(), MILLISECONDS)
                            .join());
        } catch (UnavailableException error) {
            switch (error.reason()) {
                case "LOCK_LOST" -> answer.put("lost", true);
                case "INTERRUPTED" -> answer.put("cancelled", Thread.interrupted());
                default -> throw error;
            }
        }
        return answer;
    }

    private static Duration duration(Long millis) {
        return millis == null ? null : Duration.ofMillis(millis);
    }

    private static <H extends Handle<H>> H withTtls(H handle, Line line) {
        H result = line.ttl_ms() == null ? handle : handle.withTtl(duration(line.ttl_ms()));
        return line.initial_ttl_ms() == null ? result : result.withInitialTtl(duration(line.initial_ttl_ms()));
    }

    private static MapChanges changes(Line line) {
        var changes = new MapChanges();
        for (Change change : line.changes()) {
            if (change.increment() != null) {
                changes.increment(change.field(), change.increment());
            } else if (change.add() != null) {
                changes.add(change.field(), change.add());
            } else if (change.discard() != null) {
                changes.discard(change.field(), change.discard());
            } else if (change.flag() != null) {
                changes.flag(change.field(), change.flag());
            } else if (change.register() != null) {
                changes.set(change.field(), change.register());
            } else if (change.remove()) {
                changes.remove(change.field());
            }
        }
        return changes;
    }

    static String union(List<String> values, String item) {
        var all = new TreeSet<>(List.of(item));
        values.forEach(value -> all.addAll(List.of(value.split(","))));
        return String.join(",", all);
    }

    private void open(Line line) {
        if (client != null) {
            client.close();
        }
        var builder = Client.builder()
                .endpoint("http://" + line.endpoint())
                .bucket(line.bucket())
                .routing(Objects.requireNonNullElse(line.routing(), true))
                .hedging(Objects.requireNonNullElse(line.hedging(), true))
                .background(line.background())
                .zone(Objects.requireNonNullElse(line.zone(), ""))
                .timeout(Duration.ofMillis(line.operation_ms()))
                .attemptTimeout(Duration.ofMillis(line.attempt_ms()));
        builder.silence = Duration.ofMillis(line.silence_ms());
        client = builder.quorum(quorum(line)).open();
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

    private static Map<String, ?> collectEvents(Watch<?> watch, Line line) throws InterruptedException {
        var events = new ArrayList<Object>();
        try (watch) {
            for (Event event : watch) {
                events.add(event instanceof Found found ? toJson(found) : Map.of("ready", true));
                if (events.size() == line.take()) {
                    break;
                }
                Thread.sleep(line.pause_ms());
            }
            return Map.of("told", events, "followed", watch.followed(), "replicas", watch.replicas());
        } catch (DynamoException error) {
            return Map.of("told", events, "error", toJson(error));
        }
    }

    private static Map<String, ?> done(Runnable call) {
        call.run();
        return DONE;
    }

    private Map<String, ?> found(Found found) {
        lastResults.put(found.key(), found);
        return Map.of("found", toJson(found));
    }

    private static Map<String, ?> toJson(MapValue map) {
        var registers = new HashMap<String, String>();
        map.registers().keySet().forEach(field -> registers.put(field, map.text(field)));
        return Map.of("counters", map.counters(), "sets", map.sets(), "flags", map.flags(), "registers", registers);
    }

    private static Map<String, ?> toJson(Found found) {
        var json = new HashMap<String, Object>(Map.of(
                "key",
                found.key(),
                "values",
                found.texts(),
                "context",
                new String(found.context(), UTF_8),
                "deleted",
                found.deleted(),
                "fallbacks_counted",
                found.fallbacksCounted(),
                "fencing_token",
                found.fencingToken(),
                "expires_at_ms",
                found.expiresAt().map(Instant::toEpochMilli).orElse(0L)));
        found.asCounter().ifPresent(value -> json.put("data", Map.of("counter", value)));
        found.asSet().ifPresent(value -> json.put("data", Map.of("set", value)));
        found.asFlag().ifPresent(value -> json.put("data", Map.of("flag", value)));
        found.asRegister().ifPresent(value -> json.put("data", Map.of("register", new String(value, UTF_8))));
        found.asMap().ifPresent(value -> json.put("data", Map.of("map", toJson(value))));
        return json;
    }

    private static Map<String, ?> toJson(DynamoException error) {
        String kind = error.getClass().getSimpleName().replace("Exception", "").toLowerCase(Locale.ROOT);
        var json = new HashMap<String, Object>(Map.of(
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
        error.outcome().ifPresent(outcome -> json.put("outcome", outcome.name().toLowerCase(Locale.ROOT)));
        if (error instanceof ConflictException conflict) {
            json.put("there", toJson(conflict.current()));
        }
        return json;
    }
}
