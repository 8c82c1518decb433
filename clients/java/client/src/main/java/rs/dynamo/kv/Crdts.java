package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.Collections;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiFunction;
import java.util.function.Function;
import java.util.function.UnaryOperator;
import rs.dynamo.kv.Bucket.Call;
import rs.dynamo.kv.internal.Kv;
import rs.dynamo.kv.internal.Kv.TypedValue.ValueCase;

/** The calls on counters, sets, flags, registers and maps. */
final class Crdts {
    private Crdts() {}

    // --- Reads

    static Call<Long> getCounter(String key) {
        return get("counter_get", key, ValueCase.COUNTER, Kv.TypedValue::getCounter);
    }

    static Call<Set<String>> getMembers(String key) {
        return get("set_members", key, ValueCase.SET, Crdts::decodeSet);
    }

    static Call<Boolean> getFlag(String key) {
        return get("flag_get", key, ValueCase.FLAG, Kv.TypedValue::getFlag);
    }

    /** The call returns null if the key is absent. */
    static <T> Call<T> getRegister(String key, Function<ByteString, T> decode) {
        return get(
                "register_get",
                key,
                ValueCase.REGISTER,
                typed -> typed.hasRegister() ? decode.apply(typed.getRegister().getValue()) : null);
    }

    static Call<MapValue> getMap(String key) {
        return get("map_get", key, ValueCase.MAP, MapValue::new);
    }

    static Set<String> decodeSet(Kv.TypedValue typed) {
        var members = new LinkedHashSet<String>();
        typed.getSet().getMembersList().forEach(member -> members.add(Keys.fromWire(member)));
        return Collections.unmodifiableSet(members);
    }

    static byte[] decodeRegister(Kv.TypedValue typed) {
        return typed.getRegister().getValue().toByteArray();
    }

    private static <T> Call<T> get(String name, String key, ValueCase type, Function<Kv.TypedValue, T> decode) {
        return new Call<>(
                name,
                Objects.requireNonNull(key, "key"),
                false,
                op -> read(op, type).thenApply(found -> decode.apply(found.reply.getTyped())));
    }

    /** Reads a key that must be absent or hold the given data type. */
    private static CompletableFuture<Found> read(Operation op, ValueCase type) {
        return Reads.read(op).thenApply(found -> {
            if (found.isPresent() && found.reply.getTyped().getValueCase() != type) {
                throw op.invalid("the key holds a value that is not a "
                        + type.name().toLowerCase(Locale.ROOT) + "; check the bucket's policy");
            }
            return found;
        });
    }

    // --- Updates

    /** {@code again} is the failure of the call that this call retries, or null. */
    static Call<Long> increment(String key, long by, Expiry expiry, DynamoException again) {
        return increment(key, by, expiry, false, again, (count, expiresInMs) -> count);
    }

    static Call<WindowCount> incrementInWindow(String key, long by, Expiry options, Duration window) {
        var expiry = new Expiry(options.ttl(), Objects.requireNonNull(window, "window"));
        BiFunction<Long, Long, WindowCount> result = (count, expiresInMs) ->
                new WindowCount(count, expiresInMs == 0 ? window : Duration.ofMillis(expiresInMs));
        return increment(key, by, expiry, true, null, result);
    }

    /** {@code result} receives the counter's value and the response's {@code expires_in_ms}. */
    private static <T> Call<T> increment(
            String key,
            long by,
            Expiry expiry,
            boolean mustExpire,
            DynamoException again,
            BiFunction<Long, Long, T> result) {
        return Writes.call("counter_add", key, op -> {
            var request = retryableRequest(op, expiry, again).setIncrement(by).setReturnValue(true);
            request.setMustExpire(mustExpire);
            return send(op, request).thenCompose(reply -> {
                // The node omits the value if its own read after the update fails.
                var typed = reply.hasTyped()
                        ? completedFuture(reply.getTyped())
                        : Reads.read(op).thenApply(found -> found.reply.getTyped());
                return typed.thenApply(value -> result.apply(value.getCounter(), reply.getExpiresInMs()));
            });
        });
    }

    static Call<Void> addMembers(String key, Expiry expiry, String... members) {
        var set = Kv.SetUpdate.newBuilder().addAllAdd(Keys.allToWire(members));
        return Writes.call("set_add", key, op -> {
            var request = request(op, expiry).setSet(set);
            return members.length == 0 ? completedFuture(null) : apply(op, request);
        });
    }

    static Call<Void> removeMembers(String key, String... members) {
        var set = Kv.SetUpdate.newBuilder().addAllRemove(Keys.allToWire(members));
        return Writes.call(
                "set_remove",
                key,
                op -> members.length == 0
                        ? completedFuture(null)
                        : remove(op, ValueCase.SET, request -> request.setSet(set)));
    }

    static Call<Void> enableFlag(String key, Expiry expiry) {
        return Writes.call(
                "flag_enable", key, op -> apply(op, request(op, expiry).setFlag(true)));
    }

    static Call<Void> disableFlag(String key) {
        return Writes.call("flag_disable", key, op -> remove(op, ValueCase.FLAG, request -> request.setFlag(false)));
    }

    static Call<Void> setRegister(String key, ByteString value, Expiry expiry) {
        return Writes.call(
                "register_set", key, op -> apply(op, request(op, expiry).setRegister(value)));
    }

    static Call<Void> removeField(String key, String field) {
        return updateMap(key, new MapChanges().remove(field), Expiry.NONE, null);
    }

    /** {@code again} is the failure of the call that this call retries, or null. */
    static Call<Void> updateMap(String key, MapChanges changes, Expiry expiry, DynamoException again) {
        var fields = changes.toWire();
        var additions = fields.stream().filter(field -> !isRemoval(field)).toList();
        return Writes.call("map_update", key, op -> {
            var request = retryableRequest(op, expiry, again);
            if (additions.size() == fields.size()) {
                return applyFields(op, request, fields);
            }
            return read(op, ValueCase.MAP).thenCompose(found -> {
                request.setBucketVersion(op.policyVersion());
                return found.isAbsent()
                        ? applyFields(op, request, additions)
                        : applyFields(op, request.setContext(found.reply.getContext()), fields);
            });
        });
    }

    private static boolean isRemoval(Kv.FieldUpdate field) {
        return field.hasRemove() || field.getSet().getRemoveCount() > 0 || field.hasFlag() && !field.getFlag();
    }

    private static CompletableFuture<Void> applyFields(
            Operation op, Kv.UpdateRequest.Builder request, List<Kv.FieldUpdate> fields) {
        return fields.isEmpty()
                ? completedFuture(null)
                : apply(op, request.setMap(Kv.MapUpdate.newBuilder().addAllFields(fields)));
    }

    /** Reads the context that a removal requires, and sends the removal unless the key is absent. */
    private static CompletableFuture<Void> remove(
            Operation op, ValueCase type, UnaryOperator<Kv.UpdateRequest.Builder> removal) {
        return read(op, type)
                .thenCompose(found -> found.isAbsent()
                        ? completedFuture(null)
                        : apply(op, removal.apply(request(op, Expiry.NONE)).setContext(found.reply.getContext())));
    }

    /** Builds a request whose idempotency key is recorded in errors, and is taken from {@code again} for a retry. */
    private static Kv.UpdateRequest.Builder retryableRequest(Operation op, Expiry expiry, DynamoException again) {
        var request = request(op, expiry);
        if (again != null && !again.details.id().isEmpty()) {
            request.setOpId(again.details.id());
            // An exception that an older release has serialized has no retry age.
            op.retryAge = Objects.requireNonNullElse(again.details.retryAge(), op.retryAge);
        }
        op.id = request.getOpId();
        return request;
    }

    private static Kv.UpdateRequest.Builder request(Operation op, Expiry expiry) {
        var millis = expiry.toMillis(op);
        var request = Kv.UpdateRequest.newBuilder();
        op.bucket.quorum().applyToWrite(request::setW, request::setPw, request::setDw);
        return request.setBucket(op.bucket.name())
                .setBucketVersion(op.policyVersion())
                .setKey(Keys.toWire(op.key))
                .setTtlMs(millis.ttl())
                .setInitialTtlMs(millis.initialTtl())
                .setKeepExpiry(true)
                .setOpId(Writes.newId());
    }

    private static CompletableFuture<Void> apply(Operation op, Kv.UpdateRequest.Builder request) {
        return send(op, request).thenApply(reply -> null);
    }

    private static CompletableFuture<Kv.UpdateResponse> send(Operation op, Kv.UpdateRequest.Builder request) {
        return op.write(
                        Methods.UPDATE,
                        op.retryAge,
                        attempt -> request.setAttempt(attempt).build())
                .thenApply(reply -> {
                    op.recordVersions(reply.getInfo());
                    return reply;
                });
    }
}
