package rs.dynamo.kv;

import com.google.protobuf.ByteString;
import java.io.Serializable;
import java.util.Optional;
import java.util.StringJoiner;

/** A call did not succeed. The client has repeated whatever it could in the time of the call. */
public abstract sealed class DynamoException extends RuntimeException
        permits ConflictException, DeniedException, InvalidException, UnavailableException {
    private static final long serialVersionUID = 1;

    /** The outcome is null for reads. Nodes know a repeated write by its id. */
    record Details(
            String operation,
            String bucket,
            String key,
            String reason,
            String node,
            int attempts,
            Outcome outcome,
            ByteString id)
            implements Serializable {
        static final Details NONE = about("", "", "");

        static Details about(String operation, String bucket, String key) {
            return new Details(operation, bucket, key, "", "", 0, null, ByteString.EMPTY);
        }

        String describe(String problem) {
            String what = (operation + " " + bucket + (key.isEmpty() ? "" : "/" + Keys.shown(key))).strip();
            var more = new StringJoiner(", ", " (", ")").setEmptyValue("");
            if (!reason.isEmpty()) {
                more.add(reason);
            }
            if (!node.isEmpty()) {
                more.add("node " + node);
            }
            if (attempts > 1) {
                more.add(attempts + " attempts");
            }
            if (outcome != null) {
                more.add(outcome.words);
            }
            return (what.isEmpty() ? "" : what + ": ") + problem + more;
        }
    }

    final Details details;
    final String problem;

    DynamoException(String problem, Details details) {
        super(details.describe(problem));
        this.details = details;
        this.problem = problem;
    }

    /** The name of the call, such as {@code get} or {@code counter_add}. */
    public String operation() {
        return details.operation();
    }

    public String bucket() {
        return details.bucket();
    }

    public String key() {
        return details.key();
    }

    /** A word for programs, such as {@code QUORUM_NOT_MET}. Empty if no node gave one. */
    public String reason() {
        return details.reason();
    }

    /** The address of the node whose failure this is. Empty if none was asked. */
    public String node() {
        return details.node();
    }

    /** How often the last request was sent. */
    public int attempts() {
        return details.attempts();
    }

    /** What became of a write. Empty for reads. */
    public Optional<Outcome> outcome() {
        return Optional.ofNullable(details.outcome());
    }
}
