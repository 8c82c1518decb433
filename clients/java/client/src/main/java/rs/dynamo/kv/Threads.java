package rs.dynamo.kv;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;

/** The executor for asynchronous calls, and helpers for unwrapping futures. */
final class Threads {
    /** An unbounded pool of daemon threads: application callbacks may block, and the JVM can still exit. */
    static final Executor POOL = new BurstExecutor(Executors.newCachedThreadPool(
            Thread.ofPlatform().name("dynamo-kv").daemon().factory()));

    private Threads() {}

    /** Unwraps a {@link CompletionException}. */
    static Throwable cause(Throwable error) {
        return error instanceof CompletionException && error.getCause() != null ? error.getCause() : error;
    }

    /** Returns the result of a completed future. A {@link DynamoException} gets the caller's stack trace. */
    static <T> T result(CompletableFuture<T> done) {
        try {
            return done.join();
        } catch (CompletionException wrapped) {
            if (wrapped.getCause() instanceof DynamoException dynamoError) {
                dynamoError.fillInStackTrace();
            }
            if (wrapped.getCause() instanceof Error error) {
                throw error;
            }
            throw wrapped.getCause() instanceof RuntimeException cause ? cause : wrapped;
        }
    }
}
