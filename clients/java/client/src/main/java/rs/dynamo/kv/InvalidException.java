package rs.dynamo.kv;

/** The request or the client's configuration is invalid. Retrying it unchanged cannot succeed. */
public final class InvalidException extends DynamoException {
    private static final long serialVersionUID = 1;

    InvalidException(String problem) {
        this(problem, Details.NONE);
    }

    InvalidException(String problem, Details details) {
        super(problem, details);
    }
}
