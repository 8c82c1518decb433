package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Set;
import java.util.function.Function;
import rs.dynamo.kv.internal.Kv;
import rs.dynamo.kv.internal.Kv.TypedValue.ValueCase;

/** A snapshot of a map CRDT, with an unmodifiable map for each field type. One name can have a field of each type. */
public final class MapValue {
    private final Map<String, Long> counters;
    private final Map<String, Set<String>> sets;
    private final Map<String, Boolean> flags;
    private final Map<String, byte[]> registers;

    MapValue(Kv.TypedValue typed) {
        counters = fields(typed, ValueCase.COUNTER, Kv.TypedValue::getCounter);
        sets = fields(typed, ValueCase.SET, Crdts::decodeSet);
        flags = fields(typed, ValueCase.FLAG, Kv.TypedValue::getFlag);
        registers = fields(typed, ValueCase.REGISTER, Crdts::decodeRegister);
    }

    private static <T> Map<String, T> fields(Kv.TypedValue map, ValueCase type, Function<Kv.TypedValue, T> decode) {
        var fields = new LinkedHashMap<String, T>();
        for (var field : map.getMap().getFieldsList()) {
            if (field.getValue().getValueCase() == type) {
                fields.put(Keys.fromWire(field.getName()), decode.apply(field.getValue()));
            }
        }
        return Collections.unmodifiableMap(fields);
    }

    public Map<String, Long> counters() {
        return counters;
    }

    public Map<String, Set<String>> sets() {
        return sets;
    }

    public Map<String, Boolean> flags() {
        return flags;
    }

    public Map<String, byte[]> registers() {
        return registers;
    }

    /** Returns a register field as UTF-8 text, or null if the map has no such register. */
    public String text(String field) {
        byte[] value = registers.get(field);
        return value == null ? null : new String(value, UTF_8);
    }

    public boolean isEmpty() {
        return counters.isEmpty() && sets.isEmpty() && flags.isEmpty() && registers.isEmpty();
    }
}
