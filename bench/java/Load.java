import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.gson.Gson;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import rs.dynamo.kv.AsyncClient;
import rs.dynamo.kv.Client;
import rs.dynamo.kv.ConflictException;
import rs.dynamo.kv.Found;

/** The benchmark's load program. Reads one JSON job per line, and prints one JSON report per job. */
public final class Load {
    private static final Duration SESSION_TTL = Duration.ofHours(1);

    private record Job(
            String bucket,
            List<String> operations,
            int keys,
            int value_bytes,
            int concurrency,
            double rate,
            int count) {}

    private record Report(double seconds, int failed, String first_error, Map<String, List<Long>> latencies_us) {}

    private final AsyncClient kv;
    /** The last result of {@code put_seen} or {@code cas} for each key. The two use different keys. */
    private final Map<String, Found> lastResults = new ConcurrentHashMap<>();

    private Load(String bucket) {
        kv = Client.open(bucket).async();
    }

    public static void main(String[] arguments) throws IOException {
        var gson = new Gson();
        var loads = new HashMap<String, Load>();
        var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = in.readLine(); line != null; line = in.readLine()) {
            Job job = gson.fromJson(line, Job.class);
            Load load = loads.computeIfAbsent(job.bucket(), Load::new);
            System.out.println(gson.toJson(load.new Run(job).execute()));
        }
    }

    /** The execution of one job. */
    private final class Run {
        private final Job job;
        private final byte[] value;
        private final long[] latencies;
        private final Throwable[] errors;
        private final AtomicInteger nextIndex = new AtomicInteger();
        private final Semaphore slots;

        Run(Job job) {
            this.job = job;
            value = new byte[job.value_bytes()];
            ThreadLocalRandom.current().nextBytes(value);
            latencies = new long[job.count()];
            errors = new Throwable[job.count()];
            slots = new Semaphore(job.concurrency());
        }

        Report execute() {
            long start = System.nanoTime();
            if (job.rate() > 0) {
                runOpenLoop(start);
            } else {
                for (int i = 0; i < job.concurrency(); i++) {
                    slots.acquireUninterruptibly();
                    continueClosedLoop();
                }
            }
            slots.acquireUninterruptibly(job.concurrency());
            return report((System.nanoTime() - start) / 1e9);
        }

        private void runOpenLoop(long start) {
            for (int i = 0; i < job.count(); i++) {
                long due = start + (long) (i * 1e9 / job.rate());
                while (due - System.nanoTime() > 0) {
                    LockSupport.parkNanos(due - System.nanoTime());
                }
                slots.acquireUninterruptibly();
                measure(i, due).thenRun(slots::release);
            }
        }

        /** Starts each operation from the callback of the previous one, and frees the slot after the last. */
        private void continueClosedLoop() {
            for (int i = nextIndex.getAndIncrement(); i < job.count(); i = nextIndex.getAndIncrement()) {
                var done = measure(i, System.nanoTime());
                if (!done.isDone()) {
                    done.thenRun(this::continueClosedLoop);
                    return;
                }
            }
            slots.release();
        }

        private CompletableFuture<?> measure(int index, long from) {
            return call(operation(index), "key-" + index % job.keys(), value).handle((found, error) -> {
                latencies[index] = System.nanoTime() - from;
                errors[index] = error;
                return null;
            });
        }

        private String operation(int index) {
            return job.operations().get(index % job.operations().size());
        }

        private Report report(double seconds) {
            var micros = new HashMap<String, List<Long>>();
            job.operations().forEach(operation -> micros.put(operation, new ArrayList<>()));
            int failed = 0;
            String firstError = "";
            for (int i = 0; i < job.count(); i++) {
                if (errors[i] == null) {
                    micros.get(operation(i)).add(latencies[i] / 1000);
                } else if (failed++ == 0) {
                    firstError = cause(errors[i]).toString();
                }
            }
            return new Report(seconds, failed, firstError, micros);
        }
    }

    private CompletableFuture<?> call(String operation, String key, byte[] value) {
        return switch (operation) {
            case "get" -> kv.get(key);
            case "put" -> kv.put(key, value);
            case "put_seen" -> putSeen(key, value);
            case "cas" -> compareAndSwap("cas-" + key, value);
            case "atomic" -> kv.updateAtomic("cas-" + key, current -> value);
            case "session" -> renew("session-" + key, value, 0.01);
            case "touch" -> renew("touch-" + key, value, 0);
            default -> failedFuture(new IllegalArgumentException("unknown operation: " + operation));
        };
    }

    private CompletableFuture<?> putSeen(String key, byte[] value) {
        Found last = lastResults.get(key);
        return (last == null ? kv.put(key, value) : kv.put(last, value))
                .thenAccept(written -> lastResults.put(key, written));
    }

    private CompletableFuture<?> compareAndSwap(String key, byte[] value) {
        Found last = lastResults.get(key);
        return orCurrent(last == null || last.isAbsent() ? kv.create(key, value) : kv.replace(last, value))
                .thenAccept(current -> lastResults.put(key, current));
    }

    private CompletableFuture<?> renew(String key, byte[] value, double tolerance) {
        return kv.getAndTouch(key, SESSION_TTL, tolerance)
                .thenCompose(found ->
                        found.isPresent() ? completedFuture(found) : orCurrent(kv.create(key, value, SESSION_TTL)));
    }

    /** Turns a conflict into a success with the key's current value. */
    private static CompletableFuture<Found> orCurrent(CompletableFuture<Found> write) {
        return write.exceptionallyCompose(error -> cause(error) instanceof ConflictException conflict
                ? completedFuture(conflict.current())
                : failedFuture(error));
    }

    private static Throwable cause(Throwable error) {
        return error instanceof CompletionException ? error.getCause() : error;
    }
}
