package rs.dynamo.kv;

/** What the watch of a prefix tells: a {@link Found} for each key and each change, and once {@link Ready}. */
public sealed interface Event permits Found, Event.Ready {
    /** All keys that were there at the start have been told. */
    record Ready() implements Event {}
}
