package rs.dynamo.kv;

/** The condition of a conditional write failed, and the stored value is unchanged. */
public final class ConflictException extends DynamoException {
    private static final long serialVersionUID = 1;

    private final transient Found there;

    ConflictException(Found there, Details details) {
        super(there.isPresent() ? "the key has a conflicting value" : "the key was deleted or has expired", details);
        this.there = there;
    }

    /** Returns the key's current state, which is absent if the key was deleted or has expired. */
    public Found there() {
        return there;
    }
}
