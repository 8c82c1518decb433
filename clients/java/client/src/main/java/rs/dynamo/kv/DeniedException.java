package rs.dynamo.kv;

/** Authentication failed, or the client is not authorized for the operation. */
public final class DeniedException extends DynamoException {
    private static final long serialVersionUID = 1;

    DeniedException(String problem, Details details) {
        super(problem, details);
    }
}
