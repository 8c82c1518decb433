package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.protobuf.ByteString;
import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.Context;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import java.util.function.Supplier;
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;

/**
 * The state of one call: its deadline, retries and write outcome. Its steps run sequentially on its executor and never
 * block. Only {@link #cancel} may be called from another thread.
 */
final class Operation {
    /** The shortest useful attempt: no node responds faster. */
    private static final long ATTEMPT_MIN = MILLISECONDS.toNanos(5);

    /** The result of one attempt. {@code failure} is null on success; a stream can have replies and a failure. */
    record AttemptResult<R>(List<R> replies, Failure failure) {
        boolean isOverload() {
            return failure != null && failure.isOverload()
                    || replies.stream()
                            .flatMap(Methods::entryErrors)
                            .anyMatch(error -> error.getReason().equals(Failure.OVERLOADED));
        }
    }

    final Bucket bucket;
    private final Cluster cluster;
    private final String name;
    private final Executor executor;
    private final Trace trace;
    private final Context.CancellableContext scope = Context.ROOT.withCancellation();
    private volatile CompletableFuture<Boolean> currentWait = completedFuture(false);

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
    private Backoff backoff;
    private int attempts;
    private long attemptStartedAt;
    private Outcome outcome;
    private Failure lastFailure;
    private Failure lastFailureWithReason;
    /** True if a retry of the last attempt is exempt from the retry budget. */
    private boolean isRetryFree;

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
            if (result.failure() == null) {
                return completedFuture(result.replies().get(0));
            }
            if (outcome != null && !Methods.isRead(method)) {
                recordOutcome(result.failure().outcome());
            }
            writes.forEach(write -> recordAttempt(write, result.failure().outcome()));
            return pauseOrThrow(result.failure()).thenCompose(paused -> sendWithRetries(method, request, writes));
        });
    }

    /** Lists keys. After a transient failure, returns the pages received so far, if there are any. */
    CompletableFuture<List<Kv.ListKeysResponse>> pages(Kv.ListKeysRequest request) {
        return attempt(Methods.LIST_KEYS, timeout -> request).thenCompose(result -> {
            if (result.failure() == null) {
                return completedFuture(result.replies());
            }
            // Only the last page has no token, but nodes of the first release also sent such a page before a failure.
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
        return after(
                cluster.limiter.acquire(!node.isEmpty(), remainingNanos() - attemptTimeoutNanos / 2), isAdmitted -> {
                    if (!isAdmitted) {
                        throw error();
                    }
                    return completedFuture(request)
                            .thenCompose(same -> sendToNode(method, same))
                            .whenComplete((result, error) ->
                                    isRetryFree = cluster.limiter.release(result != null && result.isOverload()));
                });
    }

    /** Sends one request to one node, and updates the node's health from the result. */
    private <Q, R> CompletableFuture<AttemptResult<R>> sendToNode(
            MethodDescriptor<Q, R> method, Function<Duration, Q> request) {
        if (scope.isCancelled() || remainingNanos() < ATTEMPT_MIN) {
            throw error();
        }
        Metadata headers;
        try {
            headers = cluster.headers(trace);
        } catch (InvalidException unusable) {
            throw invalid(unusable.problem);
        }
        Node target = cluster.nodes.choose(attemptsByNode);
        if (target == null) {
            return completedFuture(new AttemptResult<>(List.of(), cluster.nodes.noNodeFailure()));
        }
        attempts++;
        node = target.toString();
        attemptStartedAt = System.nanoTime();
        long timeout = Math.min(remainingNanos(), attemptTimeoutNanos);
        return exchange(target, method, request.apply(Duration.ofNanos(timeout)), headers, timeout)
                .thenApplyAsync(
                        result -> {
                            Failure failure = result.failure();
                            boolean isTimeout = failure != null && failure.code() == Code.DEADLINE_EXCEEDED;
                            if (failure == null
                                    || isTimeout && !result.replies().isEmpty()) {
                                target.markHealthy();
                                lastFailure = null;
                                lastFailureWithReason = null;
                            } else if (!scope.isCancelled() && !(isTimeout && timeout < attemptTimeoutNanos)) {
                                // An attempt shortened by the operation's deadline is no evidence that the node is
                                // unhealthy.
                                cluster.nodes.recordFailure(target, failure, attemptStartedAt, attempts > 1);
                            }
                            return result;
                        },
                        executor);
    }

    private <Q, R> CompletableFuture<AttemptResult<R>> exchange(
            Node target, MethodDescriptor<Q, R> method, Q request, Metadata headers, long timeout) {
        var tracker = new StreamTracker();
        var options =
                CallOptions.DEFAULT.withDeadlineAfter(timeout, NANOSECONDS).withStreamTracerFactory(tracker);
        var call = target.newCall(method, options, scope);
        var result = new CompletableFuture<AttemptResult<R>>();
        var replies = new ArrayList<R>();
        target.inFlight.incrementAndGet();
        call.start(
                new ClientCall.Listener<>() {
                    @Override
                    public void onMessage(R reply) {
                        replies.add(reply);
                    }

                    @Override
                    public void onClose(Status status, Metadata trailers) {
                        target.inFlight.decrementAndGet();
                        if (status.isOk()
                                && replies.isEmpty()
                                && method.getType().serverSendsOneMessage()) {
                            status = Status.INTERNAL.withDescription("the call ended without a response");
                        }
                        var failure = status.isOk()
                                ? null
                                : Failure.of(status, trailers, tracker.hasStream.get(), target.toString());
                        result.complete(new AttemptResult<>(replies, failure));
                    }
                },
                headers);
        call.request(Integer.MAX_VALUE);
        call.sendMessage(request);
        call.halfClose();
        return result;
    }

    /** Records whether a call opened a stream on a connection. If it did not, no node has received the request. */
    private static final class StreamTracker extends ClientStreamTracer.Factory {
        final AtomicBoolean hasStream = new AtomicBoolean();

        @Override
        public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
            return new ClientStreamTracer() {
                @Override
                public void streamCreated(Attributes transport, Metadata sent) {
                    hasStream.set(true);
                }
            };
        }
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

    void recordPolicyVersion(Kv.ResponseInfo info) {
        if (info.getBucketVersion() > policyVersion()) {
            cluster.policyVersions.merge(bucket.name(), info.getBucketVersion(), Math::max);
        }
    }
}
