package rs.dynamo.kv;

import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.util.Objects;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;

/** The failure of one attempt. clients/conformance/README.md specifies how failures are classified. */
record Failure(Code code, String message, String reason, Outcome outcome, String node) {
    private static final Metadata.Key<String> REASON =
            Metadata.Key.of("dynamo-reason", Metadata.ASCII_STRING_MARSHALLER);
    private static final Metadata.Key<String> OUTCOME =
            Metadata.Key.of("dynamo-outcome", Metadata.ASCII_STRING_MARSHALLER);

    static final String OVERLOADED = "OVERLOADED";
    /** The reason of the error for a node that lacks a call or a response field. */
    static final String OLDER_RELEASE = "OLDER_RELEASE";
    /** The start of that error's message. */
    static final String NODE_TOO_OLD = "the node is too old for this client and must be upgraded: ";

    static final Failure CLOSED = local(Code.FAILED_PRECONDITION, "the client is closed");

    /** Creates a failure that occurred before any node was contacted. */
    static Failure local(Code code, String message) {
        return new Failure(code, message, "", Outcome.NOT_APPLIED, "");
    }

    static Failure of(Status status, Metadata trailers, boolean sent, String node) {
        if (status.getCode() == Code.UNIMPLEMENTED) {
            String cause = "it does not implement the call, or the address is not a node's client port";
            return new Failure(Code.UNIMPLEMENTED, NODE_TOO_OLD + cause, OLDER_RELEASE, Outcome.NOT_APPLIED, node);
        }
        String message = Objects.requireNonNullElse(
                status.getDescription(), status.getCode().name());
        if (status.getCause() != null) {
            // For a broken connection, gRPC reports only "io exception", followed by a list of Netty's handlers.
            message = message.lines().findFirst().orElse("") + ": " + status.getCause();
        }
        Outcome outcome = switch (Objects.requireNonNullElse(trailers.get(OUTCOME), "")) {
            case "not_applied" -> Outcome.NOT_APPLIED;
            case "partial" -> Outcome.PARTIAL;
            case "" -> sent && mayHaveStored(status.getCode()) ? Outcome.UNKNOWN : Outcome.NOT_APPLIED;
            default -> Outcome.UNKNOWN;
        };
        return new Failure(
                status.getCode(), message, Objects.requireNonNullElse(trailers.get(REASON), ""), outcome, node);
    }

    /** Creates the failure of one request in a batch or on a stream. */
    static Failure ofEntry(Kv.Error error, String node) {
        Code code = Status.fromCodeValue(error.getCode()).getCode();
        String message = error.getMessage().isEmpty() ? code.name() : error.getMessage();
        Outcome outcome = switch (error.getOutcome().getState()) {
            case STATE_NOT_APPLIED -> Outcome.NOT_APPLIED;
            case STATE_PARTIAL -> Outcome.PARTIAL;
            case STATE_UNSPECIFIED -> mayHaveStored(code) ? Outcome.UNKNOWN : Outcome.NOT_APPLIED;
            default -> Outcome.UNKNOWN;
        };
        return new Failure(code, message, error.getReason(), outcome, node);
    }

    private static boolean mayHaveStored(Code code) {
        return switch (code) {
            case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, ABORTED, UNKNOWN, INTERNAL, DATA_LOSS -> true;
            default -> false;
        };
    }

    /** Returns true if a retry, at another node or later, may succeed. */
    boolean isRetryable() {
        return switch (code) {
            case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, ABORTED -> true;
            // Without a reason, these codes come from the transport rather than the node.
            case UNKNOWN, INTERNAL -> reason.isEmpty() || isOutOfCapacity();
            default -> isOutOfCapacity() || isForeignCluster();
        };
    }

    private boolean isOutOfCapacity() {
        return isOverload() || reason.equals("DISK_FULL");
    }

    boolean isForeignCluster() {
        return reason.equals("FOREIGN_CLUSTER");
    }

    /** Returns true if the node has rejected the connection's credentials or cluster. */
    boolean isConnectionRejected() {
        return code == Code.UNAUTHENTICATED || isForeignCluster();
    }

    boolean isDenial() {
        return code == Code.UNAUTHENTICATED || code == Code.PERMISSION_DENIED;
    }

    boolean isOverload() {
        return reason.equals(OVERLOADED);
    }

    /** Ranks concurrent failures: a permanent failure ends the call, and an overload is subject to the retry budget. */
    int priority() {
        return !isRetryable() ? 2 : isOverload() ? 1 : 0;
    }

    /** Returns true if the node did not respond at all. */
    boolean isUnresponsive() {
        return reason.isEmpty() && isRetryable();
    }

    DynamoException exception(Details details) {
        if (isForeignCluster()) {
            return new UnavailableException(message, details);
        }
        return switch (code) {
            case PERMISSION_DENIED, UNAUTHENTICATED -> new DeniedException(message, details);
            case INVALID_ARGUMENT, FAILED_PRECONDITION, OUT_OF_RANGE, UNIMPLEMENTED ->
                new InvalidException(message, details);
            default ->
                reason.equals("TOO_MANY_SIBLINGS") || reason.equals("VALUE_TOO_LARGE")
                        ? new InvalidException(message, details)
                        : new UnavailableException(message, details);
        };
    }
}
