package rs.dynamo.kv;

/** An event of a prefix watch: a {@link Found} for each key and each change, and one {@link Ready}. */
public sealed interface Event permits Found, Event.Ready {
    /** Marks the end of the initial snapshot: all keys that existed at the start have been delivered. */
    record Ready() implements Event {}
}
