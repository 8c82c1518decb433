package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import java.time.Instant;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Set;
import java.util.stream.LongStream;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;

/** What a key holds, which may be nothing. It never changes. */
public final class Found implements Event {
    private final String bucket;
    private final String key;
    final Kv.GetResponse reply;

    Found(String bucket, String key, Kv.GetResponse reply) {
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

    /** All values. There are several where writers did not see each other: {@code update} merges them. */
    public List<byte[]> values() {
        return reply.getVersionsList().stream()
                .map(one -> one.getValue().toByteArray())
                .toList();
    }

    /** All values, as text. */
    public List<String> texts() {
        return reply.getVersionsList().stream()
                .map(one -> one.getValue().toString(UTF_8))
                .toList();
    }

    /**
     * Returns the value. Identical siblings count as one.
     *
     * @throws NoSuchElementException if there is none
     * @throws InvalidException if the key has siblings that differ
     */
    public byte[] value() {
        return only().toByteArray();
    }

    /** The only {@link #value}, as text. */
    public String text() {
        return only().toString(UTF_8);
    }

    /** The only {@link #value} as text, or {@code other} if the key is absent. */
    public String textOr(String other) {
        return isPresent() ? text() : other;
    }

    /** Names what was seen, so that a write replaces that and nothing else. */
    public byte[] context() {
        return reply.getContext().toByteArray();
    }

    /** Whether somebody deleted the key at the same time as another one wrote it. */
    public boolean deleted() {
        return reply.getDeletedConcurrently();
    }

    /** When the first of the values expires. Only a read tells it. */
    public Optional<Instant> expiresAt() {
        var ends = reply.getVersionsList().stream().mapToLong(Kv.Version::getExpiresAtMs);
        return LongStream.concat(ends, LongStream.of(reply.getTypedExpiresAtMs()))
                .filter(end -> end > 0)
                .mapToObj(Instant::ofEpochMilli)
                .min(Instant::compareTo);
    }

    /**
     * The value of a data type: {@code Long} of a counter, {@code Set<String>} of a set, {@code Boolean} of a flag,
     * {@code byte[]} of a register, or a {@code Map} from names to these.
     */
    public Optional<Object> data() {
        return data(reply.getTyped());
    }

    private static Optional<Object> data(Kv.TypedValue typed) {
        return switch (typed.getValueCase()) {
            case COUNTER -> Optional.of(typed.getCounter());
            case SET -> Optional.of(members(typed));
            case FLAG -> Optional.of(typed.getFlag());
            case REGISTER -> Optional.of(typed.getRegister().getValue().toByteArray());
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

    static Set<String> members(Kv.TypedValue typed) {
        var members = new LinkedHashSet<String>();
        typed.getSet().getMembersList().forEach(member -> members.add(Keys.fromWire(member)));
        return Collections.unmodifiableSet(members);
    }

    ByteString only() {
        if (reply.getVersionsCount() == 0) {
            String problem = isPresent() ? "the value is of a data type; see data()" : "it holds no value";
            throw new NoSuchElementException(Details.about("", bucket, key).describe(problem));
        }
        ByteString first = reply.getVersions(0).getValue();
        if (reply.getLeftOut() > 0
                || !reply.getVersionsList().stream()
                        .allMatch(one -> one.getValue().equals(first))) {
            throw new InvalidException(
                    count() + " values were written at the same time; merge them with update(), or see values()",
                    Details.about("", bucket, key));
        }
        return first;
    }

    /** Of the plain values, also those that had no room in the reply. */
    int count() {
        return reply.getVersionsCount() + reply.getLeftOut();
    }

    /** Without the values, which may be secret. */
    @Override
    public String toString() {
        String what = reply.hasTyped() ? "a data type" : count() == 1 ? "1 value" : count() + " values";
        return Details.about("", bucket, key).describe(isPresent() ? what : "absent");
    }
}
