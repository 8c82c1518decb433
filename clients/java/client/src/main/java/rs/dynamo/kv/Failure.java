package rs.dynamo.kv;

import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.util.Objects;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;

/** Why one attempt has failed. The rules are those of clients/vectors/README.md. */
record Failure(Code code, String message, String reason, Outcome outcome, String node) {
    private static final Metadata.Key<String> REASON =
            Metadata.Key.of("dynamo-reason", Metadata.ASCII_STRING_MARSHALLER);
    private static final Metadata.Key<String> OUTCOME =
            Metadata.Key.of("dynamo-outcome", Metadata.ASCII_STRING_MARSHALLER);

    static final Failure CLOSED = local(Code.FAILED_PRECONDITION, "the client is closed");

    /** Before any node was asked. */
    static Failure local(Code code, String message) {
        return new Failure(code, message, "", Outcome.NOT_APPLIED, "");
    }

    static Failure of(Status status, Metadata trailers, boolean sent, String node) {
        String message = Objects.requireNonNullElse(
                status.getDescription(), status.getCode().name());
        if (status.getCause() != null) {
            // Of a broken connection gRPC itself says only "io exception", and then lists the handlers of Netty.
            message = message.lines().findFirst().orElse("") + ": " + status.getCause();
        }
        Outcome outcome =
                switch (Objects.requireNonNullElse(trailers.get(OUTCOME), "")) {
                    case "not_applied" -> Outcome.NOT_APPLIED;
                    case "partial" -> Outcome.PARTIAL;
                    case "" -> sent && mayHaveStored(status.getCode()) ? Outcome.UNKNOWN : Outcome.NOT_APPLIED;
                    default -> Outcome.UNKNOWN;
                };
        return new Failure(
                status.getCode(), message, Objects.requireNonNullElse(trailers.get(REASON), ""), outcome, node);
    }

    /** Of one key of a batch. */
    static Failure within(Kv.Error error, String node) {
        Code code = Status.fromCodeValue(error.getCode()).getCode();
        String message = error.getMessage().isEmpty() ? code.name() : error.getMessage();
        return new Failure(code, message, error.getReason(), Outcome.NOT_APPLIED, node);
    }

    private static boolean mayHaveStored(Code code) {
        return switch (code) {
            case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, ABORTED, UNKNOWN, INTERNAL, DATA_LOSS -> true;
            default -> false;
        };
    }

    /** Whether another node, or the same one later, may do better. */
    boolean isMomentary() {
        return switch (code) {
            case UNAVAILABLE, DEADLINE_EXCEEDED, CANCELLED, ABORTED -> true;
            // Without a reason these come from the connection, not from the node.
            case UNKNOWN, INTERNAL -> reason.isEmpty() || isFull();
            default -> isFull();
        };
    }

    private boolean isFull() {
        return isOverload() || reason.equals("DISK_FULL");
    }

    boolean isOverload() {
        return reason.equals("OVERLOADED");
    }

    /** Whether the node has not answered at all. */
    boolean isUnanswered() {
        return reason.isEmpty() && isMomentary();
    }

    DynamoException exception(Details details) {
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
