package rs.dynamo.kv;

import com.google.protobuf.ByteString;
import java.io.Serializable;
import java.util.Optional;
import java.util.StringJoiner;

/** A failed call. The client has already retried transient errors, within the call's timeout. */
public abstract sealed class DynamoException extends RuntimeException
        permits ConflictException, DeniedException, InvalidException, UnavailableException {
    private static final long serialVersionUID = 1;

    /**
     * The context of a failure. {@code outcome} is null for reads. {@code id} is the idempotency key of a
     * write that the caller may retry, and {@code retryAge}, which may be null, tracks the attempts with that
     * key.
     */
    record Details(
            String operation,
            String bucket,
            String key,
            String reason,
            String node,
            int attempts,
            Outcome outcome,
            ByteString id,
            RetryAge retryAge)
            implements Serializable {
        static final Details NONE = of("", "", "");

        static Details of(String operation, String bucket, String key) {
            return new Details(operation, bucket, key, "", "", 0, null, ByteString.EMPTY, null);
        }

        String describe(String problem) {
            String subject = (operation + " " + bucket + (key.isEmpty() ? "" : "/" + Keys.forDisplay(key))).strip();
            var suffix = new StringJoiner(", ", " (", ")").setEmptyValue("");
            if (!reason.isEmpty()) {
                suffix.add(reason);
            }
            if (!node.isEmpty()) {
                suffix.add("node " + node);
            }
            if (attempts > 1) {
                suffix.add(attempts + " attempts");
            }
            if (outcome != null) {
                suffix.add(outcome.description);
            }
            return (subject.isEmpty() ? "" : subject + ": ") + problem + suffix;
        }
    }

    final Details details;
    final String problem;

    DynamoException(String problem, Details details) {
        super(details.describe(problem));
        this.details = details;
        this.problem = problem;
    }

    /** Returns the name of the call, such as {@code get} or {@code counter_add}. */
    public String operation() {
        return details.operation();
    }

    public String bucket() {
        return details.bucket();
    }

    public String key() {
        return details.key();
    }

    /** Returns the machine-readable reason, such as {@code QUORUM_NOT_MET}, or an empty string if there is none. */
    public String reason() {
        return details.reason();
    }

    /** Returns the address of the node that failed, or an empty string if no node was contacted. */
    public String node() {
        return details.node();
    }

    /** Returns how many times the last request was sent. */
    public int attempts() {
        return details.attempts();
    }

    /** Returns the outcome of a write. Empty for reads. */
    public Optional<Outcome> outcome() {
        return Optional.ofNullable(details.outcome());
    }
}
