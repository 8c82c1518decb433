package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.Objects;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;

/**
 * First what is there, then each change. An absent {@link Found} tells a deletion or an expiry. Changes that last are
 * told, perhaps twice; of several in quick succession perhaps only the last.
 *
 * <p>A watch goes on at another node by itself, for ever. It ends when it is closed, or with a {@link DeniedException}
 * or an {@link InvalidException}. One thread takes its changes, or one listener; any thread may close it.
 */
public final class Watch<T extends Event> implements Iterable<T>, AutoCloseable {
    /** So much may wait for a slow caller. Then the node has to wait. */
    private static final int WAITING_BYTES_MAX = 1 << 20;
    /** About what an event takes besides its key and its values. */
    private static final int EVENT_BYTES = 256;

    static final System.Logger LOG = System.getLogger("rs.dynamo.kv");

    private final Class<T> kind;
    /** Completes at the end, however it comes. */
    final CompletableFuture<Void> ended = new CompletableFuture<>();

    volatile int followed;
    volatile int replicas;

    private final Queue<T> waiting = new ArrayDeque<>();
    private long waitingBytes;
    private CompletableFuture<Void> arrival = completedFuture(null);
    private CompletableFuture<Void> room = completedFuture(null);

    Watch(Class<T> kind) {
        this.kind = kind;
        ended.whenComplete((nothing, error) -> wake());
    }

    /**
     * How many replicas the node hears now. With fewer than {@link #replicas}, changes may come late. 0 between nodes.
     */
    public int followed() {
        return ended.isDone() ? 0 : followed;
    }

    /** How many replicas a key has. 0 until a node has said it. */
    public int replicas() {
        return replicas;
    }

    /** Waits for each change. It ends when the watch is closed, or the thread is interrupted. */
    @Override
    public Iterator<T> iterator() {
        return new Iterator<>() {
            private Optional<T> next = Optional.empty();

            @Override
            public boolean hasNext() {
                next = next.or(() -> poll(Duration.ofNanos(Long.MAX_VALUE)));
                return next.isPresent();
            }

            @Override
            public T next() {
                if (!hasNext()) {
                    throw new NoSuchElementException("the watch has ended");
                }
                T event = next.orElseThrow();
                next = Optional.empty();
                return event;
            }
        };
    }

    /** The next change. Empty if none comes in time, the watch is closed, or the thread is interrupted. */
    public Optional<T> poll(Duration patience) {
        try {
            arrival().get(TimeUnit.NANOSECONDS.convert(patience), TimeUnit.NANOSECONDS);
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            return Optional.empty();
        } catch (TimeoutException | ExecutionException late) {
            return Optional.empty();
        }
        return take();
    }

    /**
     * Calls the listener for one change after the other, in threads of the client. The future completes when the watch
     * ends. Cancelling it closes the watch, and so does an exception of the listener. Any exception that ends the watch
     * fails the future and is logged to the {@link System.Logger} {@code rs.dynamo.kv}.
     */
    public CompletableFuture<Void> listen(Consumer<? super T> listener) {
        var done = new CompletableFuture<Void>();
        deliver(Objects.requireNonNull(listener, "listener"), done);
        done.whenComplete((nothing, error) -> close());
        return done;
    }

    private void deliver(Consumer<? super T> listener, CompletableFuture<Void> done) {
        arrival()
                .thenRunAsync(
                        () -> {
                            var next = take();
                            next.ifPresent(listener);
                            if (next.isPresent()) {
                                deliver(listener, done);
                            } else {
                                done.complete(null);
                            }
                        },
                        Threads.POOL)
                .whenComplete((nothing, error) -> {
                    if (error != null) {
                        // Callers often drop the future.
                        LOG.log(
                                Level.ERROR,
                                "a watch has ended; its listener gets no more changes",
                                Threads.cause(error));
                        done.completeExceptionally(Threads.cause(error));
                    }
                });
    }

    @Override
    public void close() {
        ended.complete(null);
    }

    /** Completes when there is something to take, or nothing will come any more. */
    private synchronized CompletableFuture<Void> arrival() {
        if (arrival.isDone() && waiting.isEmpty() && !ended.isDone()) {
            arrival = new CompletableFuture<>();
        }
        return arrival;
    }

    /** An error comes after all that was told before it. */
    private synchronized Optional<T> take() {
        if (ended.isDone() && (waiting.isEmpty() || !ended.isCompletedExceptionally())) {
            Threads.result(ended);
            return Optional.empty();
        }
        var next = Optional.ofNullable(waiting.poll());
        waitingBytes -= next.map(Watch::bytes).orElse(0);
        if (waitingBytes < WAITING_BYTES_MAX) {
            room.complete(null);
        }
        return next;
    }

    synchronized void tell(Event event) {
        waiting.add(kind.cast(event));
        waitingBytes += bytes(event);
        arrival.complete(null);
    }

    /** Completes when the caller has room for more, or the watch has ended. */
    synchronized CompletableFuture<Void> room() {
        if (room.isDone() && waitingBytes >= WAITING_BYTES_MAX && !ended.isDone()) {
            room = new CompletableFuture<>();
        }
        return room;
    }

    private synchronized void wake() {
        arrival.complete(null);
        room.complete(null);
    }

    private static int bytes(Event event) {
        return EVENT_BYTES
                + (event instanceof Found found ? found.key().length() + found.reply.getSerializedSize() : 0);
    }
}
