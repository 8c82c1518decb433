package rs.dynamo.kv;

/** A bucket's conflict rule: how concurrent writes of a key are resolved. */
public enum Policy {
    /** Concurrent values are kept as siblings until a client merges them. */
    SIBLINGS,
    /** The last write wins. */
    LWW,
    COUNTER,
    SET,
    MAP,
    FLAG,
    REGISTER
}
