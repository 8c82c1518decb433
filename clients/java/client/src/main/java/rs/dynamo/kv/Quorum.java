package rs.dynamo.kv;

import java.util.HashMap;
import java.util.Map;
import java.util.function.Consumer;
import rs.dynamo.kv.internal.Kv;

/**
 * Tunable consistency, as in {@code Quorum.DEFAULT.w(1).r(Quorum.Level.ALL)}. Immutable. A setting that is not given
 * keeps the client's value, or else the bucket's.
 */
public final class Quorum {
    /** Overrides nothing. */
    public static final Quorum DEFAULT = new Quorum(Map.of());

    /** An amount that does not depend on the number of replicas. */
    public enum Level {
        ONE(Kv.Replicas.Level.LEVEL_ONE),
        /** More than half. */
        QUORUM(Kv.Replicas.Level.LEVEL_QUORUM),
        ALL(Kv.Replicas.Level.LEVEL_ALL);

        private final Kv.Replicas wire;

        Level(Kv.Replicas.Level level) {
            wire = Kv.Replicas.newBuilder().setLevel(level).build();
        }
    }

    private enum Field {
        R,
        W,
        PR,
        PW,
        DW
    }

    private final Map<Field, Kv.Replicas> amounts;

    private Quorum(Map<Field, Kv.Replicas> amounts) {
        this.amounts = amounts;
    }

    /** Sets how many replicas must respond to a read. */
    public Quorum r(int count) {
        return with(Field.R, count(count));
    }

    public Quorum r(Level level) {
        return with(Field.R, level.wire);
    }

    /** Sets how many replicas must acknowledge a write. */
    public Quorum w(int count) {
        return with(Field.W, count(count));
    }

    public Quorum w(Level level) {
        return with(Field.W, level.wire);
    }

    /** Sets how many primaries, as opposed to fallback nodes, must respond to a read. */
    public Quorum pr(int count) {
        return with(Field.PR, count(count));
    }

    public Quorum pr(Level level) {
        return with(Field.PR, level.wire);
    }

    /** Sets how many primaries must acknowledge a write. */
    public Quorum pw(int count) {
        return with(Field.PW, count(count));
    }

    public Quorum pw(Level level) {
        return with(Field.PW, level.wire);
    }

    /** Sets how many replicas must have synced a write to disk. */
    public Quorum dw(int count) {
        return with(Field.DW, count(count));
    }

    public Quorum dw(Level level) {
        return with(Field.DW, level.wire);
    }

    Quorum overriddenBy(Quorum other) {
        var merged = new HashMap<>(amounts);
        merged.putAll(other.amounts);
        return new Quorum(merged);
    }

    /** Passes the read settings that are given to a request's setters. */
    void applyToRead(Consumer<Kv.Replicas> r, Consumer<Kv.Replicas> pr) {
        apply(Field.R, r);
        apply(Field.PR, pr);
    }

    /** Passes the write settings that are given to a request's setters. */
    void applyToWrite(Consumer<Kv.Replicas> w, Consumer<Kv.Replicas> pw, Consumer<Kv.Replicas> dw) {
        apply(Field.W, w);
        apply(Field.PW, pw);
        apply(Field.DW, dw);
    }

    private void apply(Field field, Consumer<Kv.Replicas> setter) {
        if (amounts.containsKey(field)) {
            setter.accept(amounts.get(field));
        }
    }

    private Quorum with(Field field, Kv.Replicas amount) {
        return overriddenBy(new Quorum(Map.of(field, amount)));
    }

    private static Kv.Replicas count(int count) {
        if (count < 0) {
            throw new InvalidException("a number of replicas must not be negative, but is " + count);
        }
        return Kv.Replicas.newBuilder().setCount(count).build();
    }
}
