package rs.dynamo.kv;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;

/** Where the steps of calls run that nobody waits for. */
final class Threads {
    /** It grows, so what a program chains to a future may block, and it keeps no program from ending. */
    static final Executor POOL = Executors.newCachedThreadPool(task -> {
        var thread = new Thread(task, "dynamo-kv");
        thread.setDaemon(true);
        return thread;
    });

    private Threads() {}

    /** What a step has thrown. */
    static Throwable cause(Throwable error) {
        return error instanceof CompletionException && error.getCause() != null ? error.getCause() : error;
    }

    /** The result of a future that is done. The client's own exceptions get the stack of the caller. */
    static <T> T result(CompletableFuture<T> done) {
        try {
            return done.join();
        } catch (CompletionException wrapped) {
            if (wrapped.getCause() instanceof DynamoException ours) {
                ours.fillInStackTrace();
            }
            if (wrapped.getCause() instanceof Error error) {
                throw error;
            }
            throw wrapped.getCause() instanceof RuntimeException cause ? cause : wrapped;
        }
    }
}
