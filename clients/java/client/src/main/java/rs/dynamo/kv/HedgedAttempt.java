package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Status.Code;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import rs.dynamo.kv.MemberStream.Timing;
import rs.dynamo.kv.internal.Kv;

/** One attempt on a stream, and its hedge. Its state is confined to the router's event loop until it has a result. */
final class HedgedAttempt<R> {
    /** The state of one of the two attempts at the end. An unanswered attempt has failed with an unknown outcome. */
    record Part<R>(String node, long startedAt, AttemptResult<R> result) {}

    /** The attempt that decides the result, and the other attempt, which is null if there was no hedge. */
    record Result<R>(Part<R> decisive, Part<R> other) {}

    /** The source of a hedge: the request's route and primaries, and the timing of an attempt that starts now. */
    record Plan(Route route, List<Member> primaries, Supplier<Timing> nextTiming) {}

    private final Router router;
    private final SingleKey<R> request;
    private final String traceparent;
    private final Plan plan;
    private final HedgeDelay delay;
    private final boolean canHedge;
    private final CompletableFuture<Result<R>> result = new CompletableFuture<>();

    private Leg first;
    private Leg hedge;

    HedgedAttempt(Router router, SingleKey<R> request, String traceparent, Plan plan) {
        this.router = router;
        this.request = request;
        this.traceparent = traceparent;
        this.plan = plan;
        delay = request.request().hasGet() ? router.getDelay : router.otherDelay;
        canHedge = router.options.isHedging() && request.canHedge();
    }

    /** Sends the request. The future completes on the event loop. Thread-safe. */
    CompletableFuture<Result<R>> start(MemberStream stream, Timing timing) {
        router.loop.execute(() -> {
            router.budget.onRequest();
            first = new Leg(stream, timing);
            first.send(request.request().toBuilder());
        });
        return result;
    }

    /** Stops waiting; the node may still apply the request. Thread-safe after {@link #start}. */
    void cancel() {
        if (!result.isDone()) {
            router.loop.execute(() -> finish(first));
        }
    }

    private void sendHedge() {
        if (!canHedge || hedge != null || result.isDone()) {
            return;
        }
        Timing timing = plan.nextTiming().get();
        if (timing.timeoutNanos() < Operation.ATTEMPT_MIN) {
            return;
        }
        Member member = router.budget.canHedge() ? plan.route().nextForHedge(plan.primaries()) : null;
        if (member == null) {
            // A primary or the budget may be unavailable only briefly.
            router.loop.schedule(this::sendHedge, delay.nanos(), NANOSECONDS);
            return;
        }
        router.budget.onHedge();
        if (request.isReplacedByHedge()) {
            first.outcome = first.toPart().result();
        }
        hedge = new Leg(member.stream(), timing);
        hedge.send(request.hedge(timing.startedAt() - first.timing.startedAt()));
    }

    private void onFinished(Leg leg) {
        Leg other = otherThan(leg);
        Failure failure = leg.outcome.failure();
        if (failure == null) {
            delay.record(System.nanoTime() - first.timing.startedAt());
            finish(leg);
        } else if (other == null) {
            finish(leg);
        } else if (other.outcome != null) {
            finish(other.outcome.failure().priority() > failure.priority() ? other : leg);
        }
    }

    private void finish(Leg decisive) {
        Leg other = otherThan(decisive);
        result.complete(new Result<>(decisive.toPart(), other == null ? null : other.toPart()));
    }

    private Leg otherThan(Leg leg) {
        return leg == first ? hedge : first;
    }

    /** The request on one stream. */
    private final class Leg implements MemberStream.Receiver {
        final MemberStream stream;
        final Timing timing;
        /** Null while the response is awaited. */
        AttemptResult<R> outcome;

        Leg(MemberStream stream, Timing timing) {
            this.stream = stream;
            this.timing = timing;
        }

        void send(Kv.Request.Builder message) {
            if (canHedge && request.isWrite() && !(this == hedge && request.isReplacedByHedge())) {
                message.setHedgeAfterMs(Methods.toPositiveUint32(NANOSECONDS.toMillis(delay.nanos())));
            }
            stream.send(message.setTraceparent(traceparent), timing, delay.nanos(), this);
        }

        Part<R> toPart() {
            return new Part<>(
                    stream.address,
                    timing.startedAt(),
                    outcome != null ? outcome : AttemptResult.failed(unknown(Code.CANCELLED, "no response yet")));
        }

        @Override
        public void onOverdue() {
            sendHedge();
        }

        @Override
        public void onResponse(Kv.Response response) {
            if (response.getResponseCase() != request.responseCase()) {
                onFailure(unknown(Code.INTERNAL, "the node sent a response of another kind"));
            } else if (isAwaited()) {
                outcome = new AttemptResult<>(List.of(request.unwrap().apply(response)), null);
                onFinished(this);
            }
        }

        @Override
        public void onFailure(Failure failure) {
            if (isAwaited()) {
                outcome = AttemptResult.failed(plan.route().onMemberFailure(failure));
                onFinished(this);
            }
        }

        private boolean isAwaited() {
            return outcome == null && !result.isDone();
        }

        private Failure unknown(Code code, String message) {
            return new Failure(code, message, "", Outcome.UNKNOWN, stream.address);
        }
    }
}
