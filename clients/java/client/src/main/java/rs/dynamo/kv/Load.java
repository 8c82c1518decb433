package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.CompletableFuture;

/**
 * Keeps a client from overloading the nodes. As many requests go out at a time as the nodes take, and the others wait
 * for their turn. Each refusal takes one place away; while all are taken, each round without a refusal adds one.
 */
final class Load {
    /** As many as even a slow node takes at a time. */
    private static final int ROOM_FIRST = 64;

    private static final int ROOM_MIN = 8;
    private static final int ROOM_MAX = 8192;
    /** Repeating a refused request has a price. Each operation earns 1, and ten repetitions can be saved up. */
    private static final int PRICE = 5;

    private static final int SAVED_MAX = 10 * PRICE;

    private final Deque<CompletableFuture<Boolean>> waiting = new ArrayDeque<>();
    private double room = ROOM_FIRST;
    private int inside;
    private int saved = SAVED_MAX;

    /**
     * Completes with true when it is the caller's turn. It then has to {@link #leave}. An operation that has begun
     * comes first, so that the nodes' work for it is not lost.
     */
    synchronized CompletableFuture<Boolean> enter(boolean begun, long patienceNanos) {
        var turn = new CompletableFuture<Boolean>();
        if (begun) {
            waiting.addFirst(turn);
        } else {
            waiting.addLast(turn);
        }
        admit();
        return turn.completeOnTimeout(false, patienceNanos, NANOSECONDS);
    }

    synchronized void leave(boolean refused) {
        if (refused) {
            room = Math.max(room - 1, ROOM_MIN);
        } else if (inside >= (int) room) {
            room = Math.min(room + 1 / room, ROOM_MAX);
        }
        inside--;
        admit();
    }

    private void admit() {
        while (inside < (int) room && !waiting.isEmpty()) {
            if (waiting.remove().complete(true)) {
                inside++;
            }
        }
    }

    synchronized void earn() {
        saved = Math.min(saved + 1, SAVED_MAX);
    }

    synchronized boolean mayRepeat() {
        if (saved < PRICE) {
            return false;
        }
        saved -= PRICE;
        return true;
    }
}
