package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.CompletableFuture;

/**
 * An adaptive concurrency limit and a retry budget, which keep a client from overloading the nodes. Requests above the
 * limit are queued. Each OVERLOADED rejection lowers the limit by one; while the limit is reached, each round of
 * requests without a rejection raises it by one.
 */
final class ConcurrencyLimiter {
    /** A concurrency that even a slow node accepts. */
    private static final int LIMIT_INITIAL = 64;

    private static final int LIMIT_MIN = 8;
    private static final int LIMIT_MAX = 8192;
    /** The budget tokens that one retry costs. Each operation earns one token. */
    private static final int RETRY_COST = 5;

    private static final int BUDGET_MAX = 10 * RETRY_COST;

    private final Deque<CompletableFuture<Boolean>> queue = new ArrayDeque<>();
    private double limit = LIMIT_INITIAL;
    private int inFlight;
    private int budget = BUDGET_MAX;

    /**
     * Completes with true when the request is admitted, after which the caller must call {@link #release}, or with
     * false on timeout. An operation that has started is queued first, so that the work already done is not wasted.
     */
    synchronized CompletableFuture<Boolean> acquire(boolean hasStarted, long timeoutNanos) {
        var permit = new CompletableFuture<Boolean>();
        if (hasStarted) {
            queue.addFirst(permit);
        } else {
            queue.addLast(permit);
        }
        admit();
        return permit.completeOnTimeout(false, timeoutNanos, NANOSECONDS);
    }

    /**
     * Ends a request. Returns true if it was rejected and its retry is exempt from the budget: the rejection has
     * lowered the limit while other requests are in flight, so the client's own concurrency may have caused it.
     */
    synchronized boolean release(boolean isOverloaded) {
        boolean isRetryFree = isOverloaded && limit > LIMIT_MIN && inFlight > 1;
        if (isOverloaded) {
            limit = Math.max(limit - 1, LIMIT_MIN);
        } else if (inFlight >= (int) limit) {
            limit = Math.min(limit + 1 / limit, LIMIT_MAX);
        }
        inFlight--;
        admit();
        return isRetryFree;
    }

    private void admit() {
        while (inFlight < (int) limit && !queue.isEmpty()) {
            if (queue.remove().complete(true)) {
                inFlight++;
            }
        }
    }

    synchronized void onOperationStarted() {
        budget = Math.min(budget + 1, BUDGET_MAX);
    }

    /** Charges one retry to the budget. Returns false if the budget is exhausted. */
    synchronized boolean tryChargeRetry() {
        if (budget < RETRY_COST) {
            return false;
        }
        budget -= RETRY_COST;
        return true;
    }
}
