package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import java.time.Instant;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Set;
import java.util.stream.LongStream;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;
import rs.dynamo.kv.internal.Kv.TypedValue.ValueCase;

/** An immutable snapshot of a key, which may be absent. */
public final class Found implements Event {
    private final String bucket;
    private final String key;
    final Kv.GetResponse reply;
    /** True for the result of a write, whose expiry is unknown. */
    final boolean isWriteResult;

    Found(String bucket, String key, Kv.GetResponse reply) {
        this(bucket, key, reply, false);
    }

    Found(String bucket, String key, Kv.GetResponse reply, boolean isWriteResult) {
        this.isWriteResult = isWriteResult;
        this.bucket = bucket;
        this.key = key;
        this.reply = reply;
    }

    public String bucket() {
        return bucket;
    }

    public String key() {
        return key;
    }

    public boolean isPresent() {
        return reply.getVersionsCount() > 0 || reply.hasTyped();
    }

    public boolean isAbsent() {
        return !isPresent();
    }

    /** Returns all plain values. Concurrent writes create siblings, which {@code update} merges. */
    public List<byte[]> values() {
        return reply.getVersionsList().stream()
                .map(version -> version.getValue().toByteArray())
                .toList();
    }

    /** Returns all plain values as UTF-8 text. */
    public List<String> texts() {
        return reply.getVersionsList().stream()
                .map(version -> version.getValue().toString(UTF_8))
                .toList();
    }

    /**
     * Returns the value. Identical siblings count as one.
     *
     * @throws NoSuchElementException if there is none
     * @throws InvalidException if the key has siblings that differ
     */
    public byte[] value() {
        return singleValue().toByteArray();
    }

    /** Returns the {@link #value} as UTF-8 text. */
    public String text() {
        return singleValue().toString(UTF_8);
    }

    /** Returns the {@link #value} as UTF-8 text, or {@code other} if the key is absent. */
    public String textOr(String other) {
        return isPresent() ? text() : other;
    }

    /** Returns the opaque causal context. A write with this context supersedes exactly the versions that were read. */
    public byte[] context() {
        return reply.getContext().toByteArray();
    }

    /**
     * Returns a number that increases with every conditional write of the key. The result of a conditional
     * write has that write's token. The result of {@code getLinearizable} and {@link ConflictException#current}
     * have the token of the conditional write that stored the value. It is 0 in all other cases.
     */
    public long fencingToken() {
        return reply.getInfo().getFencingToken();
    }

    /**
     * Returns the number of fallback nodes in the quorum. If it is not 0 (a sloppy quorum), the values may be stale.
     */
    public int fallbacksCounted() {
        return reply.getInfo().getFallbacksCounted();
    }

    /** Returns true if a delete was concurrent with one of the values. */
    public boolean deleted() {
        return reply.getDeletedConcurrently();
    }

    /** Returns the earliest expiry of the values. The result of a write does not include the expiry. */
    public Optional<Instant> expiresAt() {
        var expiries = reply.getVersionsList().stream().mapToLong(Kv.Version::getExpiresAtMs);
        return LongStream.concat(expiries, LongStream.of(reply.getTypedExpiresAtMs()))
                .filter(expiry -> expiry > 0)
                .mapToObj(Instant::ofEpochMilli)
                .min(Instant::compareTo);
    }

    /**
     * Returns the value of a CRDT: a {@code Long} for a counter, a {@code Set<String>} for a set, a {@code Boolean} for
     * a flag, a {@code byte[]} for a register, or a {@code Map} from field names to these. That map has only one field
     * for each name; {@link #asMap} also distinguishes fields by type.
     */
    public Optional<Object> data() {
        return data(reply.getTyped());
    }

    private static Optional<Object> data(Kv.TypedValue typed) {
        return switch (typed.getValueCase()) {
            case COUNTER -> Optional.of(typed.getCounter());
            case SET -> Optional.of(Crdts.decodeSet(typed));
            case FLAG -> Optional.of(typed.getFlag());
            case REGISTER -> Optional.of(Crdts.decodeRegister(typed));
            case MAP -> {
                var fields = new LinkedHashMap<String, Object>();
                for (var field : typed.getMap().getFieldsList()) {
                    data(field.getValue()).ifPresent(value -> fields.put(Keys.fromWire(field.getName()), value));
                }
                yield Optional.of(Collections.unmodifiableMap(fields));
            }
            case VALUE_NOT_SET -> Optional.empty();
        };
    }

    /** Returns the counter's value. Like the other typed accessors, empty if the key is absent or of another type. */
    public Optional<Long> asCounter() {
        return typed(ValueCase.COUNTER).map(Kv.TypedValue::getCounter);
    }

    public Optional<Set<String>> asSet() {
        return typed(ValueCase.SET).map(Crdts::decodeSet);
    }

    public Optional<Boolean> asFlag() {
        return typed(ValueCase.FLAG).map(Kv.TypedValue::getFlag);
    }

    public Optional<byte[]> asRegister() {
        return typed(ValueCase.REGISTER).map(Crdts::decodeRegister);
    }

    public Optional<MapValue> asMap() {
        return typed(ValueCase.MAP).map(MapValue::new);
    }

    private Optional<Kv.TypedValue> typed(ValueCase type) {
        return Optional.of(reply.getTyped()).filter(typed -> typed.getValueCase() == type);
    }

    ByteString singleValue() {
        if (reply.getVersionsCount() == 0) {
            String problem = isPresent()
                    ? "the key holds a CRDT; use asCounter(), asSet() or a similar accessor"
                    : "the key has no value";
            throw new NoSuchElementException(Details.of("", bucket, key).describe(problem));
        }
        ByteString first = reply.getVersions(0).getValue();
        if (reply.getLeftOut() > 0
                || !reply.getVersionsList().stream()
                        .allMatch(version -> version.getValue().equals(first))) {
            throw new InvalidException(
                    count()
                            + " siblings were written concurrently; merge them with update(), or read them with values()",
                    Details.of("", bucket, key));
        }
        return first;
    }

    /** Returns the number of plain values, including those omitted from the response. */
    int count() {
        return reply.getVersionsCount() + reply.getLeftOut();
    }

    /** Omits the values, which may be secret. */
    @Override
    public String toString() {
        String summary = reply.hasTyped() ? "a CRDT" : count() == 1 ? "1 value" : count() + " values";
        return Details.of("", bucket, key).describe(isPresent() ? summary : "absent");
    }
}
