package rs.dynamo.kv;

/** The cluster does not know who this client is, or does not let it do this. */
public final class DeniedException extends DynamoException {
    private static final long serialVersionUID = 1;

    DeniedException(String problem, Details details) {
        super(problem, details);
    }
}
