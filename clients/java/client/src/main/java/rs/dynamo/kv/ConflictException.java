package rs.dynamo.kv;

/** The condition of a conditional write failed, and the stored value is unchanged. */
public final class ConflictException extends DynamoException {
    private static final long serialVersionUID = 1;

    private final transient Found current;

    ConflictException(Found current, Details details) {
        this(
                current.isPresent() ? "the key already exists or has changed" : "the key was deleted or has expired",
                current,
                details);
    }

    ConflictException(String problem, Found current, Details details) {
        super(problem, details);
        this.current = current;
    }

    /** Returns the key's current state, which is absent if the key was deleted or has expired. */
    public Found current() {
        return current;
    }

    /** Calls {@link #current}. This is its released name. */
    public Found there() {
        return current();
    }
}
