package rs.dynamo.kv;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Function;

/** A bucket with one client's options. Runs calls synchronously or asynchronously. */
record Bucket(
        Cluster cluster, String name, Duration timeout, Duration attemptTimeout, Duration silence, Quorum quorum) {
    /** The implementation of a client method, shared by the synchronous and asynchronous clients. */
    record Call<T>(String name, String key, boolean writes, Function<Operation, CompletableFuture<T>> steps) {}

    Bucket {
        name = name.isEmpty() ? "default" : name;
    }

    <T> CompletableFuture<T> start(Call<T> call) {
        var operation = new Operation(this, call, Threads.POOL);
        var result = new CompletableFuture<T>();
        operation.run(call.steps()).whenComplete((value, error) -> {
            if (error == null) {
                result.complete(value);
            } else {
                result.completeExceptionally(Threads.cause(error));
            }
        });
        // Cancelling the future, or completing it with a timeout, cancels the operation.
        result.whenComplete((value, error) -> operation.cancel());
        return result;
    }

    /** Runs every step, including an update's merge function, in the caller's thread. */
    <T> T await(Call<T> call) {
        var steps = new LinkedBlockingQueue<Runnable>();
        var operation = new Operation(this, call, steps::add);
        CompletableFuture<T> result = operation.run(call.steps());
        boolean interrupted = false;
        while (!result.isDone()) {
            try {
                steps.take().run();
            } catch (InterruptedException interrupt) {
                // The operation fails immediately and reports the outcome of a write.
                interrupted = true;
                operation.cancel();
            }
        }
        if (interrupted) {
            Thread.currentThread().interrupt();
        }
        return Threads.result(result);
    }
}
