package rs.dynamo.kv;

import static java.util.concurrent.CompletableFuture.completedFuture;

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
 * A stream of the current state, followed by changes. An absent {@link Found} reports a deletion or an expiry. Each
 * key's latest value is delivered at least once; intermediate values may be skipped.
 *
 * <p>A watch fails over to another node automatically and retries indefinitely. It ends when it is closed, or with a
 * {@link DeniedException} or an {@link InvalidException}. Only one thread or listener may consume it; any thread may
 * close it.
 */
public final class Watch<T extends Event> implements Iterable<T>, AutoCloseable {
    /** The buffer limit for a slow consumer. Beyond it, the node is subject to backpressure. */
    private static final int BUFFER_BYTES_MAX = 1 << 20;
    /** The approximate size of an event, excluding its key and values. */
    private static final int EVENT_BYTES = 256;

    private final Class<T> eventType;
    /** Completes when the watch is closed or fails. */
    final CompletableFuture<Void> ended = new CompletableFuture<>();

    volatile int followed;
    volatile int replicas;

    private final Queue<T> buffer = new ArrayDeque<>();
    private long bufferBytes;
    private CompletableFuture<Void> arrival = completedFuture(null);
    private CompletableFuture<Void> capacity = completedFuture(null);

    Watch(Class<T> eventType) {
        this.eventType = eventType;
        ended.whenComplete((nothing, error) -> wake());
    }

    /**
     * Returns the number of replicas that the node receives changes from, or 0 during a failover. With fewer than
     * {@link #replicas}, changes may be delayed.
     */
    public int followed() {
        return ended.isDone() ? 0 : followed;
    }

    /** Returns the bucket's replication factor, or 0 until a node has reported it. */
    public int replicas() {
        return replicas;
    }

    /** Returns a blocking iterator, which ends when the watch is closed or the thread is interrupted. */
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

    /** Waits for the next event. Returns empty on timeout, if the watch is closed, or on an interrupt. */
    public Optional<T> poll(Duration timeout) {
        try {
            arrival().get(TimeUnit.NANOSECONDS.convert(timeout), TimeUnit.NANOSECONDS);
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            return Optional.empty();
        } catch (TimeoutException | ExecutionException timedOut) {
            return Optional.empty();
        }
        return take();
    }

    /**
     * Calls the listener for each event in order, on the client's threads. The future completes when the watch ends.
     * Cancelling the future closes the watch, and so does an exception from the listener. Any exception that ends the
     * watch fails the future and is logged to the {@link System.Logger} {@code rs.dynamo.kv}.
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
                        Log.error("a watch has ended; its listener gets no more changes", Threads.cause(error));
                        done.completeExceptionally(Threads.cause(error));
                    }
                });
    }

    @Override
    public void close() {
        ended.complete(null);
    }

    /** Completes when an event is available or the watch has ended. */
    private synchronized CompletableFuture<Void> arrival() {
        if (arrival.isDone() && buffer.isEmpty() && !ended.isDone()) {
            arrival = new CompletableFuture<>();
        }
        return arrival;
    }

    /** Removes the next event. An error is thrown only after all earlier events have been delivered. */
    private synchronized Optional<T> take() {
        if (ended.isDone() && (buffer.isEmpty() || !ended.isCompletedExceptionally())) {
            Threads.result(ended);
            return Optional.empty();
        }
        var next = Optional.ofNullable(buffer.poll());
        bufferBytes -= next.map(Watch::bytes).orElse(0);
        if (bufferBytes < BUFFER_BYTES_MAX) {
            capacity.complete(null);
        }
        return next;
    }

    synchronized void publish(Event event) {
        buffer.add(eventType.cast(event));
        bufferBytes += bytes(event);
        arrival.complete(null);
    }

    /** Completes when the buffer has capacity or the watch has ended. */
    synchronized CompletableFuture<Void> capacity() {
        if (capacity.isDone() && bufferBytes >= BUFFER_BYTES_MAX && !ended.isDone()) {
            capacity = new CompletableFuture<>();
        }
        return capacity;
    }

    private synchronized void wake() {
        arrival.complete(null);
        capacity.complete(null);
    }

    private static int bytes(Event event) {
        return EVENT_BYTES
                + (event instanceof Found found ? found.key().length() + found.reply.getSerializedSize() : 0);
    }
}
