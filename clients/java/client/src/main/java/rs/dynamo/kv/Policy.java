package rs.dynamo.kv;

/** What a bucket makes of writes that did not see each other. */
public enum Policy {
    /** All values stay, until somebody merges them. */
    SIBLINGS,
    /** The last write wins. */
    LWW,
    COUNTER,
    SET,
    MAP,
    FLAG,
    REGISTER
}
