package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.grpc.Status.Code;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.internal.Kv;

/** Tests of the rules for selection, hedging and their settings, without nodes. */
class RoutingRulesTest {
    private record Primary(String name, boolean isReady, boolean isOverdue) implements Route.Candidate {}

    private static final List<Primary> PRIMARIES = List.of(
            new Primary("overdue", true, true),
            new Primary("down", false, false),
            new Primary("a", true, false),
            new Primary("b", true, false));

    private final Route route = new Route();

    private String nextAttempts(int count) {
        return Stream.generate(() -> route.next(PRIMARIES, 2))
                .limit(count)
                .map(primary -> primary == null ? "endpoint" : primary.name())
                .collect(Collectors.joining(" "));
    }

    @Test
    void attemptsVisitPrimariesThenEndpointsAndStartOver() {
        assertEquals("a b overdue endpoint endpoint a b", nextAttempts(7));
    }

    @Test
    void hedgeSkipsTriedAndOverduePrimaries() {
        assertEquals("a", nextAttempts(1));
        assertEquals("b", route.nextForHedge(PRIMARIES).name());
        assertNull(route.nextForHedge(PRIMARIES));
        assertEquals("overdue", nextAttempts(1));
    }

    @Test
    void rejectedCredentialsAreRetriedAtEndpoint() {
        assertEquals("a", nextAttempts(1));
        assertTrue(route.onMemberFailure(Failure.local(Code.UNAUTHENTICATED, "expired"))
                .isRetryable());
        assertEquals("endpoint endpoint endpoint", nextAttempts(3));
    }

    @Test
    void hedgeDelayIsTwiceRecent95thPercentile() {
        var delay = new HedgeDelay();
        IntStream.range(0, 15).forEach(i -> delay.record(1));
        assertEquals(100, NANOSECONDS.toMillis(delay.nanos()));
        delay.record(1);
        assertEquals(20, NANOSECONDS.toMillis(delay.nanos()));
        IntStream.rangeClosed(1, 128).forEach(millis -> delay.record(MILLISECONDS.toNanos(millis)));
        assertEquals(2 * 122, NANOSECONDS.toMillis(delay.nanos()));
        IntStream.range(0, 128).forEach(i -> delay.record(MILLISECONDS.toNanos(15)));
        assertEquals(30, NANOSECONDS.toMillis(delay.nanos()));
    }

    @Test
    void budgetAllowsBurstAndThenOneHedgeIn20Requests() {
        var budget = new HedgeBudget();
        assertEquals(100, hedgesAfter(budget, 1000));
        assertEquals(0, hedgesAfter(budget, 19));
        assertEquals(1, hedgesAfter(budget, 1));
    }

    private static int hedgesAfter(HedgeBudget budget, int requests) {
        IntStream.range(0, requests).forEach(i -> budget.onRequest());
        int hedges = 0;
        for (; budget.canHedge(); hedges++) {
            budget.onHedge();
        }
        return hedges;
    }

    @Test
    void retryAgeOfHedgeIncludesEarlierAttempts() {
        var put = Kv.PutRequest.newBuilder().setAttempt(Kv.Attempt.newBuilder().setRetryAgeMs(500));
        var hedge = SingleKey.of(Methods.PUT, put.build()).hedge(MILLISECONDS.toNanos(30));
        assertEquals(530, hedge.getPut().getAttempt().getRetryAgeMs());
    }

    @Test
    void pauseDoublesWithFailedHandshakes() {
        var pauses = Stream.of(1, 2, 6, 7, 5000).map(failures -> NANOSECONDS.toMillis(Member.pauseNanos(failures)));
        assertEquals(List.of(250L, 500L, 8000L, 8000L, 8000L), pauses.toList());
    }

    @Test
    void optionsOverrideEnvironment() {
        var environment = Map.of("DYNAMO_ROUTING", " Off ", "DYNAMO_HEDGING", "0", "DYNAMO_ZONE", "east");
        assertEquals(new RoutingOptions(false, "east", false), RoutingOptions.find(null, null, null, environment));
        assertEquals(new RoutingOptions(true, "", true), RoutingOptions.find(true, "", true, environment));
        assertEquals(
                new RoutingOptions(true, "", true),
                RoutingOptions.find(null, null, null, Map.of("DYNAMO_ROUTING", "")));
        var error = assertThrows(
                InvalidException.class, () -> RoutingOptions.find(null, null, null, Map.of("DYNAMO_HEDGING", "no")));
        assertTrue(error.getMessage().contains("DYNAMO_HEDGING"));
    }
}
