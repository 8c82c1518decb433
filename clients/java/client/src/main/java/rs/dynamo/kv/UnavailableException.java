package rs.dynamo.kv;

/** No node completed the call within its timeout. A later retry may succeed. */
public final class UnavailableException extends DynamoException {
    private static final long serialVersionUID = 1;

    UnavailableException(String problem, Details details) {
        super(problem, details);
    }
}
