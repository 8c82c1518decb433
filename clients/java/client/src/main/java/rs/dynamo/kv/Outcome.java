package rs.dynamo.kv;

/** What became of a write that failed, from the best case to the worst. */
public enum Outcome {
    /** Nothing was written. */
    NOT_APPLIED("nothing was written"),
    /** It may have been written. */
    UNKNOWN("it may have been written"),
    /** Some nodes may hold it: one read may see it, and the next may miss it. */
    PARTIAL("some nodes may have written it");

    final String words;

    Outcome(String words) {
        this.words = words;
    }

    Outcome worst(Outcome other) {
        return compareTo(other) >= 0 ? this : other;
    }
}
