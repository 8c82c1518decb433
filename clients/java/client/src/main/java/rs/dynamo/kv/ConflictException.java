package rs.dynamo.kv;

/** Something else is there, and was left so. */
public final class ConflictException extends DynamoException {
    private static final long serialVersionUID = 1;

    private final transient Found there;

    ConflictException(Found there, Details details) {
        super(there.isPresent() ? "something else is there" : "it was deleted", details);
        this.there = there;
    }

    /** What is there. Absent if the key was deleted. */
    public Found there() {
        return there;
    }
}
