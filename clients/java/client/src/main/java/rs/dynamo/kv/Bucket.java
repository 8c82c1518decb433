package rs.dynamo.kv;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Function;

/** A bucket with the options of one client. It carries calls out, with or without waiting for them. */
record Bucket(
        Cluster cluster, String name, Duration timeout, Duration attemptTimeout, Duration silence, Quorum quorum) {
    /** What a method of the client does. */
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
        // A future that is cancelled, or whose own time is over, ends the operation.
        result.whenComplete((value, error) -> operation.cancel());
        return result;
    }

    /** All steps run in the caller's thread, and so does the function of an update. */
    <T> T await(Call<T> call) {
        var steps = new LinkedBlockingQueue<Runnable>();
        var operation = new Operation(this, call, steps::add);
        CompletableFuture<T> result = operation.run(call.steps());
        boolean interrupted = false;
        while (!result.isDone()) {
            try {
                steps.take().run();
            } catch (InterruptedException interrupt) {
                // The operation ends at once, and tells what became of a write.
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
