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
import rs.dynamo.kv.DynamoException.Details;
import rs.dynamo.kv.internal.Kv;

/**
 * The attempts of one call, and the truth about them. Its steps run one after the other on its executor, and none of
 * them waits. Only {@link #cancel} comes from elsewhere.
 */
final class Operation {
    /** No node answers in less. */
    private static final long ATTEMPT_MIN = MILLISECONDS.toNanos(5);

    /** Of one attempt. The failure is null if it has succeeded; a stream can have both. */
    private record Answer<R>(List<R> replies, Failure failure) {
        boolean isOverload() {
            return failure != null && failure.isOverload();
        }
    }

    final Bucket bucket;
    private final Cluster cluster;
    private final String name;
    private final Executor executor;
    private final Trace trace;
    private final Context.CancellableContext scope = Context.ROOT.withCancellation();
    private volatile CompletableFuture<Boolean> waiting = completedFuture(false);

    /** The key that errors name. */
    String key;
    /** Of a write that the caller may repeat. */
    ByteString id = ByteString.EMPTY;
    /** The node that was asked last. */
    String node = "";

    private long whole;
    private long limit;
    private long deadline;
    private Map<Node, Integer> asked;
    private Backoff backoff;
    private int attempts;
    private Outcome outcome;
    private Failure last;
    /** The last failure with a reason. */
    private Failure said;

    Operation(Bucket bucket, Bucket.Call<?> call, Executor executor) {
        this.bucket = bucket;
        this.executor = executor;
        cluster = bucket.cluster();
        name = call.name();
        key = call.key();
        outcome = call.writes() ? Outcome.NOT_APPLIED : null;
        trace = Trace.begin(name, bucket.name());
        cluster.load.earn();
        // Time is left for a second attempt.
        Duration half = bucket.timeout().dividedBy(2);
        within(bucket.timeout(), bucket.attemptTimeout().compareTo(half) < 0 ? bucket.attemptTimeout() : half);
    }

    <T> CompletableFuture<T> run(Function<Operation, CompletableFuture<T>> steps) {
        return completedFuture(this).thenCompose(steps).whenComplete((value, error) -> trace.end(Threads.cause(error)));
    }

    void cancel() {
        scope.cancel(null);
        waiting.complete(false);
    }

    void within(Duration timeout, Duration attemptTimeout) {
        whole = timeout.toNanos();
        limit = attemptTimeout.toNanos();
        renew();
    }

    /** Something was achieved: the time begins anew for what is left to do. */
    void renew() {
        deadline = System.nanoTime() + whole;
        asked = new HashMap<>();
        backoff = Backoff.betweenAttempts();
    }

    /** Sends a request until a node answers it, or the time is over. */
    <Q, R> CompletableFuture<R> send(MethodDescriptor<Q, R> method, Q request) {
        attempts = 0;
        return repeat(method, request);
    }

    /** As {@link #send}. An operation can still fail after one of its writes has succeeded. */
    <Q, R> CompletableFuture<R> write(MethodDescriptor<Q, R> method, Q request) {
        return send(method, request).thenApply(reply -> {
            boolean refused = reply instanceof Kv.PutIfResponse putIf && putIf.hasThere();
            outcome = outcome.worst(refused ? Outcome.NOT_APPLIED : Outcome.UNKNOWN);
            return reply;
        });
    }

    private <Q, R> CompletableFuture<R> repeat(MethodDescriptor<Q, R> method, Q request) {
        return attempt(method, request).thenCompose(answer -> {
            if (answer.failure() == null) {
                return completedFuture(answer.replies().get(0));
            }
            if (outcome != null && method != Methods.GET && method != Methods.REPLICA_GET) {
                outcome = outcome.worst(answer.failure().outcome());
            }
            return failed(answer.failure()).thenCompose(paused -> repeat(method, request));
        });
    }

    /** Some pages of a listing: those that have arrived, if there are any. */
    CompletableFuture<List<Kv.ListKeysResponse>> pages(Kv.ListKeysRequest request) {
        return attempt(Methods.LIST_KEYS, request).thenCompose(answer -> {
            if (answer.failure() == null) {
                return completedFuture(answer.replies());
            }
            // Only the last page has no token. Nodes of the first release also sent such a one before a failure.
            var arrived = answer.replies().stream()
                    .filter(page -> !page.getNextPageToken().isEmpty())
                    .toList();
            return arrived.isEmpty() || !answer.failure().isMomentary()
                    ? failed(answer.failure()).thenCompose(paused -> pages(request))
                    : completedFuture(arrived);
        });
    }

    /** Waits before the next attempt. Throws what the caller is told, if there should be none. */
    CompletableFuture<Void> failed(Failure failure) {
        last = failure;
        if (!failure.reason().isEmpty()) {
            said = failure;
        }
        long pause = backoff.nextNanos();
        if (!failure.isMomentary()
                || left() - pause < ATTEMPT_MIN
                || failure.isOverload() && !cluster.load.mayRepeat()) {
            throw error();
        }
        return pause(pause);
    }

    CompletableFuture<Void> pause(long nanos) {
        var over = new CompletableFuture<Boolean>().completeOnTimeout(true, nanos, NANOSECONDS);
        return after(over, ended -> completedFuture(null));
    }

    /** Goes on when a wait is over. {@link #cancel} ends the wait with false. */
    private <T> CompletableFuture<T> after(
            CompletableFuture<Boolean> wait, Function<Boolean, CompletableFuture<T>> next) {
        waiting = wait;
        if (scope.isCancelled()) {
            wait.complete(false);
        }
        return wait.thenComposeAsync(next, executor);
    }

    private <Q, R> CompletableFuture<Answer<R>> attempt(MethodDescriptor<Q, R> method, Q request) {
        var known = cluster.nodes.known(left() - 2 * ATTEMPT_MIN);
        return known.isDone() ? inTurn(method, request) : after(known, over -> inTurn(method, request));
    }

    private <Q, R> CompletableFuture<Answer<R>> inTurn(MethodDescriptor<Q, R> method, Q request) {
        // Who waited to the last moment would send what cannot be answered in time, and so would all behind it.
        return after(cluster.load.enter(!node.isEmpty(), left() - limit / 2), entered -> {
            if (!entered) {
                throw error();
            }
            return completedFuture(request)
                    .thenCompose(same -> ask(method, same))
                    .whenComplete((answer, error) -> cluster.load.leave(answer != null && answer.isOverload()));
        });
    }

    /** One request to one node, and what its end says of that node. */
    private <Q, R> CompletableFuture<Answer<R>> ask(MethodDescriptor<Q, R> method, Q request) {
        if (scope.isCancelled() || left() < ATTEMPT_MIN) {
            throw error();
        }
        Metadata headers;
        try {
            headers = cluster.headers(trace);
        } catch (InvalidException unusable) {
            throw invalid(unusable.problem);
        }
        Node chosen = cluster.nodes.choose(asked);
        if (chosen == null) {
            return completedFuture(new Answer<>(List.of(), cluster.nodes.whyNone()));
        }
        attempts++;
        node = chosen.toString();
        long began = System.nanoTime();
        long timeout = Math.min(left(), limit);
        return exchange(chosen, method, request, headers, timeout)
                .thenApplyAsync(
                        answer -> {
                            Failure failure = answer.failure();
                            boolean late = failure != null && failure.code() == Code.DEADLINE_EXCEEDED;
                            if (failure == null || late && !answer.replies().isEmpty()) {
                                chosen.answered();
                                last = null;
                                said = null;
                            } else if (!scope.isCancelled() && !(late && timeout < limit)) {
                                // An attempt that the end of the operation cut short may have been too short for any
                                // node.
                                cluster.nodes.judge(chosen, failure, began);
                            }
                            return answer;
                        },
                        executor);
    }

    private <Q, R> CompletableFuture<Answer<R>> exchange(
            Node with, MethodDescriptor<Q, R> method, Q request, Metadata headers, long timeout) {
        var sent = new Sent();
        var options =
                CallOptions.DEFAULT.withDeadlineAfter(timeout, NANOSECONDS).withStreamTracerFactory(sent);
        var call = with.newCall(method, options, scope);
        var answer = new CompletableFuture<Answer<R>>();
        var replies = new ArrayList<R>();
        with.busy.incrementAndGet();
        call.start(
                new ClientCall.Listener<>() {
                    @Override
                    public void onMessage(R reply) {
                        replies.add(reply);
                    }

                    @Override
                    public void onClose(Status status, Metadata trailers) {
                        with.busy.decrementAndGet();
                        if (status.isOk()
                                && replies.isEmpty()
                                && method.getType().serverSendsOneMessage()) {
                            status = Status.INTERNAL.withDescription("the call has ended without a reply");
                        }
                        var failure =
                                status.isOk() ? null : Failure.of(status, trailers, sent.stream.get(), with.toString());
                        answer.complete(new Answer<>(replies, failure));
                    }
                },
                headers);
        call.request(Integer.MAX_VALUE);
        call.sendMessage(request);
        call.halfClose();
        return answer;
    }

    /** Notes whether a call got a stream on a connection. Without one, no node has seen it. */
    private static final class Sent extends ClientStreamTracer.Factory {
        final AtomicBoolean stream = new AtomicBoolean();

        @Override
        public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
            return new ClientStreamTracer() {
                @Override
                public void streamCreated(Attributes transport, Metadata sent) {
                    stream.set(true);
                }
            };
        }
    }

    private long left() {
        return deadline - System.nanoTime();
    }

    /** The last failure; if that is only a connection that broke, what a node has said before. */
    private DynamoException error() {
        if (scope.isCancelled()) {
            return new UnavailableException("the caller no longer waits", details("INTERRUPTED", ""));
        }
        if (last == null) {
            return new UnavailableException(
                    "no time was left to ask a node; too many calls may be waiting", details("", ""));
        }
        Failure told = last.isMomentary() && said != null ? said : last;
        return told.exception(details(told.reason(), told.node()));
    }

    InvalidException invalid(String problem) {
        return new InvalidException(problem, details("", ""));
    }

    Details details(String reason, String at) {
        return new Details(name, bucket.name(), key, reason, at, attempts, outcome, id);
    }

    /** The version of the bucket's policy that requests name. */
    long policy() {
        return cluster.policies.getOrDefault(bucket.name(), 0L);
    }

    void learn(Kv.ResponseInfo info) {
        if (info.getBucketVersion() > policy()) {
            cluster.policies.merge(bucket.name(), info.getBucketVersion(), Math::max);
        }
    }
}
