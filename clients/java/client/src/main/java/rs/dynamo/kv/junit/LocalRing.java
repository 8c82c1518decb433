package rs.dynamo.kv.junit;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.PrintWriter;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import rs.dynamo.kv.Client;

/**
 * A local cluster for tests. It starts in about a second and stops with the JVM at the latest. It requires the {@code
 * dynamo-local} binary, in {@code PATH} or at {@code DYNAMO_LOCAL}, and does not depend on JUnit.
 */
public final class LocalRing implements AutoCloseable {
    /** The timeout for commands, which allows for a heavily loaded machine. */
    private static final Duration TIMEOUT = Duration.ofMinutes(1);
    /** When the JVM exits for any reason, its end of the pipe closes and the script stops the nodes. */
    private static final String SCRIPT = "command -v \"$1\" >/dev/null || exit; { cat; echo quit; } | \"$@\" 2>&1";

    private final Process process;
    private final PrintWriter input;
    /** The process's output. An empty element marks its end. */
    private final BlockingQueue<Optional<String>> lines = new LinkedBlockingQueue<>();

    private final List<String> startupOutput;
    private boolean hasInjectedFaults;

    private LocalRing(Process process) {
        this.process = process;
        input = new PrintWriter(process.getOutputStream(), true, UTF_8);
        Thread.ofPlatform().name("dynamo-local").daemon().start(() -> {
            try {
                process.inputReader(UTF_8).lines().map(Optional::of).forEach(lines::add);
            } finally {
                lines.add(Optional.empty());
            }
        });
        try {
            startupOutput = readUntil(line -> line.startsWith("Commands on standard input"));
        } catch (IllegalStateException error) {
            close();
            throw error;
        }
    }

    /** Starts a cluster. {@code options} are passed to {@code dynamo-local}, for example {@code --tls}. */
    public static LocalRing start(int nodes, String... options) {
        String binary = System.getenv().getOrDefault("DYNAMO_LOCAL", "");
        var command = new ArrayList<>(List.of("sh", "-c", SCRIPT, "sh", binary.isEmpty() ? "dynamo-local" : binary));
        command.addAll(List.of("--temporary", "--log-level", "error", "--nodes", Integer.toString(nodes)));
        command.addAll(List.of(options));
        try {
            return new LocalRing(new ProcessBuilder(command).start());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Returns the nodes' addresses, in the format of {@code DYNAMO_ENDPOINT}. */
    public String endpoint() {
        return exported("DYNAMO_ENDPOINT").orElseThrow();
    }

    /** Returns the credentials directory, as for {@code DYNAMO_CREDENTIALS}. Empty without TLS. */
    public Optional<Path> credentials() {
        return exported("DYNAMO_CREDENTIALS").map(Path::of);
    }

    /** Returns a builder for a client of this cluster, with a unique bucket. */
    public Client.Builder builder() {
        // The explicit scheme disables any credentials that the environment has for another cluster.
        String endpoint = (credentials().isPresent() ? "" : "http://") + endpoint();
        return Client.builder()
                .endpoint(endpoint)
                .credentials(credentials().orElse(null))
                .bucket("test-" + UUID.randomUUID());
    }

    /** Kills nodes, as in a crash. All commands select nodes as {@code node-1}, {@code zone-a} or {@code all}. */
    public void kill(String nodes) {
        sendCommand("kill", nodes);
    }

    /** Stops nodes gracefully, as a rolling restart does. */
    public void shutDown(String nodes) {
        sendCommand("stop", nodes);
    }

    /** Starts stopped nodes with their data, and waits until they serve requests. */
    public void restart(String nodes) {
        sendCommand("start", nodes);
    }

    /** Freezes nodes and waits until they have stopped. Their connections stay open. */
    public void pause(String nodes) {
        sendCommand("pause", nodes);
    }

    public void resume(String nodes) {
        sendCommand("resume", nodes);
    }

    /** Resumes all paused nodes and restarts all killed nodes. */
    public synchronized void heal() {
        if (hasInjectedFaults) {
            resume("all");
            restart("all");
            hasInjectedFaults = false;
        }
    }

    /** Stops all nodes and deletes their data. */
    @Override
    public void close() {
        input.close();
        try {
            if (!process.waitFor(TIMEOUT.toSeconds(), TimeUnit.SECONDS)) {
                process.descendants().forEach(ProcessHandle::destroyForcibly);
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }

    private Optional<String> exported(String name) {
        String start = "export " + name + "=";
        return startupOutput.stream()
                .filter(line -> line.startsWith(start))
                .map(line -> line.substring(start.length()))
                .findFirst();
    }

    private synchronized void sendCommand(String verb, String nodes) {
        hasInjectedFaults = true;
        input.println(verb + " " + nodes);
        readUntil(
                line -> verb.equals("start") ? line.equals(nodes + " runs and serves") : line.endsWith("ed " + nodes));
    }

    private List<String> readUntil(Predicate<String> isLastLine) {
        var output = new ArrayList<String>();
        long end = System.nanoTime() + TIMEOUT.toNanos();
        try {
            while (true) {
                Optional<String> next = lines.poll(end - System.nanoTime(), TimeUnit.NANOSECONDS);
                if (next == null || next.isEmpty()) {
                    throw new IllegalStateException(
                            next != null && output.isEmpty() && startupOutput == null
                                    ? "dynamo-local was not found: add it to PATH or set DYNAMO_LOCAL"
                                    : "dynamo-local did not respond; its output was: " + String.join("\n", output));
                }
                String line = next.get().strip();
                if (line.startsWith("error:") || line.startsWith("dynamo-local: error:")) {
                    throw new IllegalStateException(line);
                }
                output.add(line);
                if (isLastLine.test(line)) {
                    return output;
                }
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            throw new IllegalStateException("interrupted while waiting for dynamo-local", interrupt);
        }
    }
}
