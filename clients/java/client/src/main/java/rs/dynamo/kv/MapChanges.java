package rs.dynamo.kv;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.List;
import rs.dynamo.kv.internal.Kv;

/**
 * A list of field operations that {@link Client.Fields#update} applies atomically and in order. A field is identified
 * by its name and type, and is created by its first update. Not thread-safe.
 */
public final class MapChanges {
    private final List<Kv.FieldUpdate> updates = new ArrayList<>();

    public MapChanges() {}

    /** Adds to a counter field. {@code by} may be negative. */
    public MapChanges increment(String field, long by) {
        return append(field(field).setIncrement(by));
    }

    /** Adds members to a set field. */
    public MapChanges add(String field, String... members) {
        var update = field(field).setSet(Kv.SetUpdate.newBuilder().addAllAdd(Keys.allToWire(members)));
        return members.length == 0 ? this : append(update);
    }

    /** Removes members from a set field. A concurrent addition of a member wins. */
    public MapChanges discard(String field, String... members) {
        var update = field(field).setSet(Kv.SetUpdate.newBuilder().addAllRemove(Keys.allToWire(members)));
        return members.length == 0 ? this : append(update);
    }

    /** Enables or disables a flag field. A concurrent enable wins against a disable. */
    public MapChanges flag(String field, boolean enabled) {
        return append(field(field).setFlag(enabled));
    }

    /** Assigns a register field. The last write wins. */
    public MapChanges set(String field, String value) {
        return append(field(field).setRegister(ByteString.copyFromUtf8(value)));
    }

    public MapChanges set(String field, byte[] value) {
        return append(field(field).setRegister(ByteString.copyFrom(value)));
    }

    /** Removes the fields of every type with this name. Concurrent updates of these fields survive. */
    public MapChanges remove(String field) {
        return append(field(field).setRemove(true));
    }

    List<Kv.FieldUpdate> toWire() {
        return List.copyOf(updates);
    }

    private static Kv.FieldUpdate.Builder field(String name) {
        return Kv.FieldUpdate.newBuilder().setName(Keys.toWire(name));
    }

    private MapChanges append(Kv.FieldUpdate.Builder update) {
        updates.add(update.build());
        return this;
    }
}
