package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.protobuf.ByteString;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status.Code;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.function.Function;
import java.util.function.Supplier;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.MemberStream.Timing;
import rs.dynamo.kv.internal.Kv;

/**
 * The state of one call: its deadline, retries and write outcome. Its steps run sequentially on its executor and never
 * block. Only {@link #cancel} may be called from another thread.
 */
final class Operation {
    /** The shortest useful attempt: no node responds faster. */
    static final long ATTEMPT_MIN = MILLISECONDS.toNanos(5);

    final Bucket bucket;
    private final Cluster cluster;
    private final String name;
    private final Executor executor;
    private final Trace trace;
    private final Context.CancellableContext scope = Context.ROOT.withCancellation();
    private volatile CompletableFuture<Boolean> currentWait = completedFuture(false);
    private volatile HedgedAttempt<?> streamAttempt;

    /** The key reported in errors. */
    String key;
    /** The idempotency key of a write that the caller may retry. */
    ByteString id = ByteString.EMPTY;
    /** The attempts of the operation's CRDT update, including those of the calls that it retries. */
    RetryAge retryAge = new RetryAge();
    /** The address of the most recently used node. */
    String node = "";

    private long timeoutNanos;
    private long attemptTimeoutNanos;
    private long deadline;
    private Map<Node, Integer> attemptsByNode;
    private Route route = new Route();
    /** The attempt of the latest hedged pair that did not decide the result. Null if there was no hedge. */
    private HedgedAttempt.Part<?> otherAttempt;

    private Backoff backoff;
    private int attempts;
    private long attemptStartedAt;
    private Outcome outcome;
    private Failure lastFailure;
    private Failure lastFailureWithReason;
    /** True if a retry of the last attempt is exempt from the retry budget. */
    private boolean isRetryFree;
    /** True once a denial is retried with freshly read credentials. The next denial is final. */
    private boolean hasRetriedDenial;

    Operation(Bucket bucket, Bucket.Call<?> call, Executor executor) {
        this.bucket = bucket;
        this.executor = executor;
        cluster = bucket.cluster();
        name = call.name();
        key = call.key();
        outcome = call.writes() ? Outcome.NOT_APPLIED : null;
        trace = Trace.begin(name, bucket.name());
        cluster.limiter.onOperationStarted();
        // Leave time for a second attempt.
        Duration half = bucket.timeout().dividedBy(2);
        setTimeouts(bucket.timeout(), bucket.attemptTimeout().compareTo(half) < 0 ? bucket.attemptTimeout() : half);
    }

    <T> CompletableFuture<T> run(Function<Operation, CompletableFuture<T>> steps) {
        return completedFuture(this).thenCompose(steps).whenComplete((value, error) -> trace.end(Threads.cause(error)));
    }

    void cancel() {
        scope.cancel(null);
        currentWait.complete(false);
        if (streamAttempt != null) {
            streamAttempt.cancel();
        }
    }

    void setTimeouts(Duration timeout, Duration attemptTimeout) {
        timeoutNanos = timeout.toNanos();
        attemptTimeoutNanos = attemptTimeout.toNanos();
        restartTimeout();
    }

    /** Restarts the timeout and the backoff for the remaining work, after the operation has made progress. */
    void restartTimeout() {
        deadline = System.nanoTime() + timeoutNanos;
        attemptsByNode = new HashMap<>();
        backoff = Backoff.betweenAttempts();
    }

    /** Sends a request, and retries until it succeeds, fails permanently or times out. */
    <Q, R> CompletableFuture<R> send(MethodDescriptor<Q, R> method, Q request) {
        resetAttempts();
        return sendWithRetries(method, () -> request, List.of());
    }

    /** Starts counting the attempts of a new request. */
    void resetAttempts() {
        attempts = 0;
        attemptsByNode.clear();
        route = new Route();
    }

    /** Combines the outcome of one write request with those of the operation's earlier requests. */
    void recordOutcome(Outcome next) {
        outcome = outcome.worst(next);
    }

    /** Records the outcome of the latest attempt for one of the writes that it carried. */
    void recordAttempt(RetryAge write, Outcome attemptOutcome) {
        write.recordAttempt(attemptStartedAt, attemptOutcome);
    }

    /**
     * Like {@link #send}, for a write with an idempotency key. {@code request} builds each attempt's request
     * from its {@code attempt} field. A success is recorded in the outcome, because a later step can still
     * fail.
     */
    <Q, R> CompletableFuture<R> write(MethodDescriptor<Q, R> method, RetryAge write, Function<Kv.Attempt, Q> request) {
        resetAttempts();
        return sendWithRetries(method, () -> request.apply(write.nextAttempt()), List.of(write))
                .thenApply(reply -> {
                    if (!Methods.isConflict(reply)) {
                        recordOutcome(Outcome.UNKNOWN);
                        recordAttempt(write, Outcome.UNKNOWN);
                    }
                    return reply;
                });
    }

    /**
     * Like {@link #send}, but continues the attempt count of the previous request. Builds the request again
     * for each attempt, and records each failed attempt in {@code writes}.
     */
    <Q, R> CompletableFuture<R> sendWithRetries(
            MethodDescriptor<Q, R> method, Supplier<Q> request, List<RetryAge> writes) {
        return attempt(method, timeout -> request.get()).thenCompose(result -> {
            if (otherAttempt != null) {
                recordFailure(
                        method,
                        writes,
                        otherAttempt.startedAt(),
                        otherAttempt.result().failure());
            }
            if (result.failure() == null) {
                return completedFuture(result.replies().get(0));
            }
            recordFailure(method, writes, attemptStartedAt, result.failure());
            return pauseOrThrow(result.failure()).thenCompose(paused -> sendWithRetries(method, request, writes));
        });
    }

    private void recordFailure(MethodDescriptor<?, ?> method, List<RetryAge> writes, long startedAt, Failure failure) {
        if (outcome != null && !Methods.isRead(method)) {
            recordOutcome(failure.outcome());
        }
        writes.forEach(write -> write.recordAttempt(startedAt, failure.outcome()));
    }

    /** Lists keys. After a transient failure, returns the pages received so far, if there are any. */
    CompletableFuture<List<Kv.ListKeysResponse>> pages(Kv.ListKeysRequest request) {
        return attempt(Methods.LIST_KEYS, timeout -> request).thenCompose(result -> {
            if (result.failure() == null) {
                return completedFuture(result.replies());
            }
            // A page without a token completes the listing only if no error follows.
            var received = result.replies().stream()
                    .filter(page -> !page.getNextPageToken().isEmpty())
                    .toList();
            return received.isEmpty() || !result.failure().isRetryable()
                    ? pauseOrThrow(result.failure()).thenCompose(paused -> pages(request))
                    : completedFuture(received);
        });
    }

    /** Exempts the retry of the last attempt from the retry budget. */
    void exemptRetryFromBudget() {
        isRetryFree = true;
    }

    /** Pauses before the next attempt, or throws the call's error if the failure must not be retried. */
    CompletableFuture<Void> pauseOrThrow(Failure failure) {
        lastFailure = failure;
        if (!failure.reason().isEmpty()) {
            lastFailureWithReason = failure;
        }
        if (failure.isDenial() && !hasRetriedDenial && cluster.nodes.recoverFromDenial()) {
            hasRetriedDenial = true;
            route.retryAtEndpoints(failure);
            return completedFuture(null);
        }
        long pause = backoff.nextNanos();
        if (!failure.isRetryable()
                || remainingNanos() - pause < ATTEMPT_MIN
                || failure.isOverload() && !isRetryFree && !cluster.limiter.tryChargeRetry()) {
            throw error();
        }
        return pause(pause);
    }

    CompletableFuture<Void> pause(long nanos) {
        var elapsed = new CompletableFuture<Boolean>().completeOnTimeout(true, nanos, NANOSECONDS);
        return after(elapsed, ended -> completedFuture(null));
    }

    /** Continues on the executor when {@code wait} completes. {@link #cancel} completes it with false. */
    private <T> CompletableFuture<T> after(
            CompletableFuture<Boolean> wait, Function<Boolean, CompletableFuture<T>> next) {
        currentWait = wait;
        if (scope.isCancelled()) {
            wait.complete(false);
        }
        return wait.thenComposeAsync(next, executor);
    }

    /** Makes one attempt, without retries. {@code request} builds the request from the attempt's timeout. */
    <Q, R> CompletableFuture<AttemptResult<R>> attempt(MethodDescriptor<Q, R> method, Function<Duration, Q> request) {
        var refresh = cluster.nodes.refreshIfDue(remainingNanos() - 2 * ATTEMPT_MIN);
        return refresh.isDone()
                ? attemptWhenAdmitted(method, request)
                : after(refresh, elapsed -> attemptWhenAdmitted(method, request));
    }

    private <Q, R> CompletableFuture<AttemptResult<R>> attemptWhenAdmitted(
            MethodDescriptor<Q, R> method, Function<Duration, Q> request) {
        // Stop queueing while half an attempt's time remains. Otherwise this request, and every request queued behind
        // it, would be sent too late to succeed.
        var permit = cluster.limiter.acquire(!node.isEmpty(), remainingNanos() - attemptTimeoutNanos / 2);
        Function<Boolean, CompletableFuture<AttemptResult<R>>> send = isAdmitted -> {
            if (!isAdmitted) {
                throw error();
            }
            return completedFuture(request)
                    .thenCompose(same -> sendToNode(method, same))
                    .whenComplete((result, error) ->
                            isRetryFree = cluster.limiter.release(result != null && result.isOverload()));
        };
        return permit.isDone() ? permit.thenCompose(send) : after(permit, send);
    }

    /** Sends one request to a primary of its key, or else to an endpoint. */
    private <Q, R> CompletableFuture<AttemptResult<R>> sendToNode(
            MethodDescriptor<Q, R> method, Function<Duration, Q> request) {
        Timing timing = nextTiming();
        if (scope.isCancelled() || remainingNanos() < ATTEMPT_MIN) {
            throw error();
        }
        otherAttempt = null;
        cluster.binding.onAttempt(attemptTimeoutNanos);
        Q message = request.apply(Duration.ofNanos(timing.timeoutNanos()));
        SingleKey<R> single = SingleKey.of(method, message);
        boolean canUseMembers = cluster.binding.canUseMembers(remainingNanos(), attemptTimeoutNanos);
        boolean canRoute = single != null && canUseMembers;
        List<Member> primaries =
                canRoute ? cluster.router.route(bucket.name(), single, attemptTimeoutNanos) : List.of();
        var identity = cluster.router.identity();
        Member member = route.next(primaries, cluster.nodes.all().size());
        MemberStream stream = member == null ? null : member.stream();
        if (stream == null) {
            List<Node> fallbacks = single == null && canUseMembers && !hasRetriedDenial
                    ? cluster.router.fallbackNodes(attemptsByNode, attemptTimeoutNanos)
                    : List.of();
            return sendToEndpoint(
                    new Calls.Request<>(method, message, headers(), timing.timeoutNanos(), scope), timing, fallbacks);
        }
        CompletableFuture<HedgedAttempt.Result<R>> sent;
        if (single.isLarge()) {
            var headers = member.withClusterId(headers());
            sent = sendLarge(
                    stream, new Calls.Request<>(method, message, headers, timing.timeoutNanos(), scope), timing);
        } else {
            sent = sendOnStream(stream, single, primaries, timing);
        }
        return sent.thenApplyAsync(pair -> retryIfOutdated(onMemberResult(pair), identity), executor);
    }

    /** Makes a denial retryable if the credentials have changed since the attempt began. */
    private <R> AttemptResult<R> retryIfOutdated(AttemptResult<R> result, Cluster.Identity identity) {
        Failure failure = result.failure();
        boolean isOutdated = failure != null
                && failure.code() == Code.PERMISSION_DENIED
                && cluster.router.checkCredentials() != identity;
        return isOutdated ? AttemptResult.failed(route.retryAtEndpoints(failure)) : result;
    }

    private Timing nextTiming() {
        long now = System.nanoTime();
        long timeout = Math.min(deadline - now, attemptTimeoutNanos);
        return new Timing(now, timeout, timeout < attemptTimeoutNanos);
    }

    private Metadata headers() {
        try {
            return cluster.headers(trace);
        } catch (InvalidException unusable) {
            throw invalid(unusable.problem);
        }
    }

    private <R> CompletableFuture<HedgedAttempt.Result<R>> sendOnStream(
            MemberStream stream, SingleKey<R> request, List<Member> primaries, Timing timing) {
        var plan = new HedgedAttempt.Plan(route, primaries, this::nextTiming);
        var attempt = new HedgedAttempt<>(cluster.router, request, trace.traceparent(), plan);
        var result = attempt.start(stream, timing);
        streamAttempt = attempt;
        if (scope.isCancelled()) {
            attempt.cancel();
        }
        return result;
    }

    private <Q, R> CompletableFuture<HedgedAttempt.Result<R>> sendLarge(
            MemberStream stream, Calls.Request<Q, R> request, Timing timing) {
        return stream.sendLarge(request, timing).thenApply(result -> {
            AttemptResult<R> handled =
                    result.failure() == null ? result : AttemptResult.failed(route.onMemberFailure(result.failure()));
            return new HedgedAttempt.Result<>(
                    new HedgedAttempt.Part<>(stream.address, timing.startedAt(), handled), null);
        });
    }

    private <R> AttemptResult<R> onMemberResult(HedgedAttempt.Result<R> pair) {
        otherAttempt = pair.other();
        attempts += otherAttempt == null ? 1 : 2;
        node = pair.decisive().node();
        attemptStartedAt = pair.decisive().startedAt();
        Failure failure = pair.decisive().result().failure();
        if (failure == null) {
            clearFailures();
            return pair.decisive().result();
        }
        if (otherAttempt != null && !otherAttempt.result().failure().reason().isEmpty()) {
            lastFailureWithReason = otherAttempt.result().failure();
        }
        return pair.decisive().result();
    }

    /** Sends one request to an endpoint or a fallback node, and updates the node's health from the result. */
    private <Q, R> CompletableFuture<AttemptResult<R>> sendToEndpoint(
            Calls.Request<Q, R> request, Timing timing, List<Node> fallbacks) {
        Node target = cluster.nodes.choose(attemptsByNode, fallbacks);
        if (target == null) {
            return completedFuture(AttemptResult.failed(cluster.nodes.noNodeFailure()));
        }
        attempts++;
        node = target.toString();
        attemptStartedAt = timing.startedAt();
        return target.exchange(request)
                .thenApplyAsync(
                        result -> {
                            Failure failure = result.failure();
                            cluster.binding.onResult(target, failure);
                            boolean isTimeout = failure != null && failure.code() == Code.DEADLINE_EXCEEDED;
                            if (failure == null
                                    || isTimeout && !result.replies().isEmpty()) {
                                target.markHealthy();
                                clearFailures();
                            } else if (!scope.isCancelled() && !(isTimeout && timing.isShortened())) {
                                cluster.nodes.recordFailure(target, failure, attemptStartedAt, attempts > 1);
                            }
                            return result;
                        },
                        executor);
    }

    private void clearFailures() {
        lastFailure = null;
        lastFailureWithReason = null;
    }

    private long remainingNanos() {
        return deadline - System.nanoTime();
    }

    /** Returns the call's error: the last failure or, if that was a transport error, a node's earlier error. */
    private DynamoException error() {
        if (scope.isCancelled()) {
            return new UnavailableException("the call was cancelled or interrupted", details("INTERRUPTED", ""));
        }
        if (lastFailure == null) {
            return new UnavailableException(
                    "timed out before the request could be sent; too many calls may be queued", details("", ""));
        }
        Failure reported =
                lastFailure.isRetryable() && lastFailureWithReason != null ? lastFailureWithReason : lastFailure;
        return reported.exception(details(reported.reason(), reported.node()));
    }

    InvalidException invalid(String problem) {
        return new InvalidException(problem, details("", ""));
    }

    Details details(String reason, String failedNode) {
        return new Details(name, bucket.name(), key, reason, failedNode, attempts, outcome, id, retryAge);
    }

    /** Returns the version of the bucket's policy to send in requests. */
    long policyVersion() {
        return cluster.policyVersions.getOrDefault(bucket.name(), 0L);
    }

    /** Records the versions of the ring and of the bucket's policy that a response reports. */
    void recordVersions(Kv.ResponseInfo info) {
        cluster.router.onEpoch(info.getRingEpoch());
        if (info.getBucketVersion() > policyVersion()) {
            cluster.policyVersions.merge(bucket.name(), info.getBucketVersion(), Math::max);
        }
    }
}
