package rs.dynamo.kv;

import io.grpc.Status.Code;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

/** Selects the nodes for the attempts of one single-key request. Used by one thread at a time. */
final class Route {
    /** The state of a primary that affects selection. */
    interface Candidate {
        boolean isReady();

        boolean isOverdue();
    }

    private final Set<Candidate> tried = new HashSet<>(4);
    private int endpointAttempts;
    private boolean needsEndpoint;

    /** Selects the primary for an attempt. Returns null if the attempt must go to one of the endpoints. */
    <C extends Candidate> C next(List<C> primaries, int endpoints) {
        if (endpointAttempts >= endpoints && !needsEndpoint && untried(primaries, true) == null) {
            tried.clear();
            endpointAttempts = 0;
        }
        C primary = needsEndpoint ? null : untried(primaries, true);
        if (primary == null) {
            endpointAttempts++;
        } else {
            tried.add(primary);
        }
        return primary;
    }

    /** Selects the primary for a hedge. Returns null if there is none. */
    <C extends Candidate> C nextForHedge(List<C> primaries) {
        C primary = untried(primaries, false);
        if (primary != null) {
            tried.add(primary);
        }
        return primary;
    }

    /**
     * Returns the failure to apply the retry rules to. If the member has rejected the connection's credentials or
     * cluster, the failure becomes retryable, and all further attempts go to endpoints.
     */
    Failure onMemberFailure(Failure failure) {
        return failure.isConnectionRejected() ? retryAtEndpoints(failure) : failure;
    }

    /** Sends all further attempts to endpoints, and returns a retryable form of the failure. */
    Failure retryAtEndpoints(Failure failure) {
        needsEndpoint = true;
        return new Failure(Code.UNAVAILABLE, failure.message(), "", failure.outcome(), failure.node());
    }

    private <C extends Candidate> C untried(List<C> primaries, boolean acceptsOverdue) {
        C firstOverdue = null;
        for (C primary : primaries) {
            if (primary.isReady() && !tried.contains(primary)) {
                if (!primary.isOverdue()) {
                    return primary;
                }
                firstOverdue = firstOverdue == null ? primary : firstOverdue;
            }
        }
        return acceptsOverdue ? firstOverdue : null;
    }
}
