package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.time.Duration;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;

/** A lock that {@link Client#lock} has taken. It renews itself until it is closed, and is thread-safe. */
public final class HeldLock implements AutoCloseable {
    static final Duration TTL_DEFAULT = Duration.ofSeconds(15);
    /** The pause after a failed renewal. */
    private static final long RENEWAL_PAUSE = MILLISECONDS.toNanos(100);

    private final Lease lease;
    private final long token;
    private final CompletableFuture<Void> lost = new CompletableFuture<>();
    private final CompletableFuture<Void> renewalsEnded = new CompletableFuture<>();
    /** Ends the current round of renewal. It completes at {@link #validUntil}, or when the lock is closed. */
    private CompletableFuture<Void> round = new CompletableFuture<>();
    /** The {@link System#nanoTime} at which the lock counts as lost, unless it is renewed. */
    private long validUntil;

    private boolean isLost;
    private boolean isClosed;

    private HeldLock(Lease lease, long token) {
        this.lease = lease;
        this.token = token;
        validUntil = leaseValidUntil();
    }

    static HeldLock acquire(Lease lease, Duration timeout) {
        var lock = new HeldLock(lease, lease.acquire(timeout));
        Thread.ofPlatform().name("dynamo-kv-lock").daemon().start(lock::keepAlive);
        return lock;
    }

    /** Returns the fencing token, which is greater than that of every earlier holder. */
    public long token() {
        return token;
    }

    /**
     * Returns true once the lock is lost: renewals have failed for two thirds of the TTL, or the key has another owner.
     * The holder must then stop its work.
     */
    public synchronized boolean isLost() {
        isLost |= !isClosed && System.nanoTime() - validUntil >= 0;
        return isLost;
    }

    /** Returns a future that completes when the lock {@link #isLost is lost}. */
    public CompletableFuture<Void> lost() {
        return lost.copy();
    }

    /**
     * Releases the lock, also if the thread is interrupted. If the cluster is unavailable, it logs a warning, and the lock
     * is free again at the end of its TTL. Further calls do nothing.
     *
     * @throws UnavailableException with the reason {@code LOCK_LOST}, if the lock was lost
     */
    @Override
    public void close() {
        boolean wasLost;
        synchronized (this) {
            if (isClosed) {
                return;
            }
            wasLost = isLost();
            isClosed = true;
            round.complete(null);
        }
        renewalsEnded.join();
        lease.release();
        if (wasLost) {
            String problem = "the lock was lost: it could not be renewed in time, or its key was changed";
            throw new UnavailableException(problem, lease.details("LOCK_LOST"));
        }
    }

    private void keepAlive() {
        try {
            for (var current = nextRound(); current != null; current = nextRound()) {
                renew(current);
            }
        } finally {
            renewalsEnded.complete(null);
        }
        // After `renewalsEnded`, because a callback may close the lock.
        if (isLost()) {
            lost.complete(null);
        }
    }

    /** Extends the validity after a renewal. Returns null if the lock is lost or closed. */
    private synchronized CompletableFuture<Void> nextRound() {
        round.complete(null);
        if (isLost() || isClosed) {
            return null;
        }
        validUntil = leaseValidUntil();
        round = new CompletableFuture<Void>().completeOnTimeout(null, validUntil - System.nanoTime(), NANOSECONDS);
        return round;
    }

    /** Waits until a renewal is due, and tries until it succeeds or {@code end} completes. */
    private void renew(CompletableFuture<Void> end) {
        for (long pause = lease.writtenAt + lease.ttl.toNanos() / 5 - System.nanoTime(); ; pause = RENEWAL_PAUSE) {
            end.copy().completeOnTimeout(null, pause, NANOSECONDS).join();
            if (end.isDone()) {
                return;
            }
            try {
                lease.write(end);
                return;
            } catch (ConflictException conflict) {
                synchronized (this) {
                    isLost = true;
                }
                return;
            } catch (DynamoException | CancellationException failed) {
                // The next try follows, unless the round has ended.
            }
        }
    }

    private long leaseValidUntil() {
        return lease.writtenAt + lease.ttl.toNanos() * 2 / 3;
    }
}
