package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import rs.dynamo.kv.DynamoException.Details;

/**
 * One owner's conditional writes to a lock's key, for one thread at a time. clients/conformance/locks.md specifies the
 * protocol. Times use {@link System#nanoTime}.
 */
final class Lease {
    /** The upper bound of the pause after a lost race is the write's duration times a doubling factor. */
    private static final long RACE_FACTOR_MIN = 4;

    private static final long RACE_FACTOR_MAX = 32;
    private static final long RACE_PAUSE_MIN = MILLISECONDS.toNanos(8);
    private static final long RACE_PAUSE_MAX = MILLISECONDS.toNanos(2000);

    final Duration ttl;
    /** The start of the last successful write. The node has started the TTL no earlier. */
    long writtenAt;

    private final Bucket bucket;
    private final String name;
    private final String owner = HexFormat.of().formatHex(Writes.newId().toByteArray());
    /** The last known state of the key if it has this owner's ID, and otherwise null. */
    private Found own;

    Lease(Bucket bucket, String name, Duration ttl) {
        this.bucket = bucket;
        this.name = name;
        this.ttl = ttl;
        if (ttl.compareTo(Duration.ofSeconds(1)) < 0 || ttl.compareTo(Duration.ofDays(1)) > 0) {
            throw new InvalidException("the TTL must be between a second and a day, but is " + ttl, details(""));
        }
    }

    /**
     * Tries to take the lock until the timeout or an interrupt, and returns the fencing token. A write in flight is never
     * cancelled, because it could take the lock after the cleanup.
     */
    long acquire(Duration timeout) {
        boolean isUncertain = false;
        try (var waiter = new Waiter(NANOSECONDS.convert(timeout))) {
            while (true) {
                long triedAt = System.nanoTime();
                try {
                    long token = write(new CompletableFuture<>());
                    throwIfInterrupted();
                    if (token == 0) {
                        String problem = "it returns no fencing token; run `dynamoctl finish-upgrade`";
                        throw new InvalidException(Failure.NODE_TOO_OLD + problem, details(Failure.OLDER_RELEASE));
                    }
                    return token;
                } catch (DynamoException error) {
                    boolean isConflict = error instanceof ConflictException;
                    isUncertain |= !isConflict && error.outcome().orElse(Outcome.NOT_APPLIED) != Outcome.NOT_APPLIED;
                    if (!(isConflict || error instanceof UnavailableException) || !waiter.await(error, triedAt)) {
                        throwIfInterrupted();
                        throw error instanceof ConflictException conflict ? waiter.timeoutError(conflict) : error;
                    }
                }
            }
        } catch (DynamoException error) {
            if (isUncertain) {
                adopt(bucket.start(Reads.getLinearizable(name))
                        .exceptionally(unreadable -> own)
                        .join());
            }
            release();
            throw error;
        }
    }

    /**
     * Creates or renews the lease, and returns the write's fencing token. Ignores interrupts.
     *
     * @throws ConflictException if the key is absent or has another owner
     * @throws java.util.concurrent.CancellationException once {@code cancellation} has completed
     */
    long write(CompletableFuture<?> cancellation) {
        var value = ByteString.copyFromUtf8(owner);
        while (true) {
            long startedAt = System.nanoTime();
            var call = bucket.start(own == null ? Writes.create(name, value, ttl) : Writes.replace(own, value, ttl));
            cancellation.whenComplete((nothing, error) -> call.cancel(false));
            try {
                own = Threads.result(call);
                writtenAt = startedAt;
                return own.fencingToken();
            } catch (ConflictException conflict) {
                if (!adopt(conflict.current())) {
                    throw conflict;
                }
            }
        }
    }

    /** Deletes the key if it has this owner's ID. Ignores interrupts, and only logs a failure: the lease then expires. */
    void release() {
        while (own != null) {
            try {
                adopt(Threads.result(bucket.start(Writes.deleteIf(own))));
            } catch (ConflictException conflict) {
                adopt(conflict.current());
            } catch (DynamoException error) {
                Log.warn("failed to release a lock, which expires at the end of its TTL: " + error.getMessage());
                return;
            }
        }
    }

    Details details(String reason) {
        return new Details("lock", bucket.name(), name, reason, "", 0, null, ByteString.EMPTY, null);
    }

    /** Continues from {@code current} if it has this owner's ID, as after a write whose response was lost. */
    private boolean adopt(Found current) {
        own = current != null && current.texts().equals(List.of(owner)) ? current : null;
        return own != null;
    }

    private void throwIfInterrupted() {
        if (Thread.currentThread().isInterrupted()) {
            throw new UnavailableException("the call was interrupted", details("INTERRUPTED"));
        }
    }

    /** The state of a caller that waits for the lock. */
    private final class Waiter implements AutoCloseable {
        private final long startedAt = System.nanoTime();
        private final long timeoutNanos;
        private Watch<Found> watch;
        private boolean isFree;
        private long raceFactor = RACE_FACTOR_MIN;
        /** The owner in the last conflict, or null before the first. */
        private List<String> rival;

        Waiter(long timeoutNanos) {
            this.timeoutNanos = Math.max(0, timeoutNanos);
        }

        /**
         * Waits until the next write is due, after a write that started at {@code triedAt} and has failed. Returns
         * false after the timeout or an interrupt.
         */
        boolean await(DynamoException failure, long triedAt) {
            if (!canWait()) {
                return false;
            }
            if (watch == null) {
                watch = Watcher.ofKey(bucket, name);
            } else {
                follow(0, false);
            }
            boolean isRace = isFree;
            if (failure instanceof ConflictException conflict) {
                List<String> owners = conflict.current().texts();
                isRace |= rival != null && !rival.equals(owners);
                rival = owners;
            }
            if (isRace) {
                long bound = Math.max(raceFactor * (System.nanoTime() - triedAt), RACE_PAUSE_MIN);
                raceFactor = Math.min(2 * raceFactor, RACE_FACTOR_MAX);
                follow(ThreadLocalRandom.current().nextLong(Math.min(bound, RACE_PAUSE_MAX)), false);
            } else {
                follow(ttl.toNanos() / 10, true);
            }
            return canWait();
        }

        ConflictException timeoutError(ConflictException last) {
            double seconds = (System.nanoTime() - startedAt) / 1e9;
            String problem = String.format(Locale.ROOT, "the lock is held by another owner; waited %.1f s", seconds);
            Outcome outcome = last.outcome().orElse(null);
            var details = new Details(
                    "lock",
                    bucket.name(),
                    name,
                    last.reason(),
                    last.node(),
                    last.attempts(),
                    outcome,
                    ByteString.EMPTY,
                    null);
            return new ConflictException(problem, last.current(), details);
        }

        /** Applies the watch's events for the given time, or with {@code untilFree} only until the lock is free. */
        private void follow(long nanos, boolean untilFree) {
            long end = System.nanoTime() + Math.min(nanos, remainingNanos());
            Optional<Found> event;
            do {
                event = watch.poll(Duration.ofNanos(untilFree && isFree ? 0 : end - System.nanoTime()));
                event.ifPresent(found -> isFree = found.isAbsent());
            } while (event.isPresent());
        }

        private boolean canWait() {
            return remainingNanos() > 0 && !Thread.currentThread().isInterrupted();
        }

        private long remainingNanos() {
            return timeoutNanos - (System.nanoTime() - startedAt);
        }

        @Override
        public void close() {
            if (watch != null) {
                watch.close();
            }
        }
    }
}
