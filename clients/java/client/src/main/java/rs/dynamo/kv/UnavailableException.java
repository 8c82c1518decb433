package rs.dynamo.kv;

/** No node could do it in time. Try again later. */
public final class UnavailableException extends DynamoException {
    private static final long serialVersionUID = 1;

    UnavailableException(String problem, Details details) {
        super(problem, details);
    }
}
