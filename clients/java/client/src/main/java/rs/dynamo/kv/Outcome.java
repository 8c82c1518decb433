package rs.dynamo.kv;

/** The outcome of a failed write, ordered from best to worst. */
public enum Outcome {
    /** Nothing was written. */
    NOT_APPLIED("nothing was written"),
    /** The write may have been applied. */
    UNKNOWN("it may have been written"),
    /** Some replicas may have stored the write, so one read may return it and the next may not. */
    PARTIAL("some nodes may have written it");

    final String description;

    Outcome(String description) {
        this.description = description;
    }

    Outcome worst(Outcome other) {
        return compareTo(other) >= 0 ? this : other;
    }
}
