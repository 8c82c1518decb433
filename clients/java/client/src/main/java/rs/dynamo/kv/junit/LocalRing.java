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
 * Nodes on this machine, for tests. They are there after about a second, and gone with the JVM at the latest. It needs
 * the program {@code dynamo-local}, in {@code PATH} or named by {@code DYNAMO_LOCAL}, and no JUnit.
 */
public final class LocalRing implements AutoCloseable {
    /** A busy machine needs longer than the usual second. */
    private static final Duration PATIENCE = Duration.ofMinutes(1);
    /** However the JVM ends, its end of the pipe closes, and the nodes are told to stop. */
    private static final String SCRIPT = "command -v \"$1\" >/dev/null || exit; { cat; echo quit; } | \"$@\" 2>&1";

    private final Process process;
    private final PrintWriter input;
    /** An empty one is the end. */
    private final BlockingQueue<Optional<String>> lines = new LinkedBlockingQueue<>();

    private final List<String> greeting;
    private boolean touched;

    private LocalRing(Process process) {
        this.process = process;
        input = new PrintWriter(process.getOutputStream(), true, UTF_8);
        var reader = new Thread(
                () -> {
                    try {
                        process.inputReader(UTF_8).lines().map(Optional::of).forEach(lines::add);
                    } finally {
                        lines.add(Optional.empty());
                    }
                },
                "dynamo-local");
        reader.setDaemon(true);
        reader.start();
        try {
            greeting = readUntil(line -> line.startsWith("Commands on standard input"));
        } catch (IllegalStateException error) {
            close();
            throw error;
        }
    }

    /** The options are more of those of {@code dynamo-local}, such as {@code --tls}. */
    public static LocalRing start(int nodes, String... options) {
        String program = System.getenv().getOrDefault("DYNAMO_LOCAL", "");
        var command = new ArrayList<>(List.of("sh", "-c", SCRIPT, "sh", program.isEmpty() ? "dynamo-local" : program));
        command.addAll(List.of("--temporary", "--log-level", "error", "--nodes", Integer.toString(nodes)));
        command.addAll(List.of(options));
        try {
            return new LocalRing(new ProcessBuilder(command).start());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Where the nodes are: what {@code DYNAMO_ENDPOINT} is for. */
    public String endpoint() {
        return exported("DYNAMO_ENDPOINT").orElseThrow();
    }

    /** With TLS: what {@code DYNAMO_CREDENTIALS} is for. */
    public Optional<Path> credentials() {
        return exported("DYNAMO_CREDENTIALS").map(Path::of);
    }

    /** For a client of this ring, with a bucket that nobody else has. */
    public Client.Builder builder() {
        // With the scheme, credentials that the environment has for another cluster are not used.
        String endpoint = (credentials().isPresent() ? "" : "http://") + endpoint();
        return Client.builder()
                .endpoint(endpoint)
                .credentials(credentials().orElse(null))
                .bucket("test-" + UUID.randomUUID());
    }

    /** Ends nodes as a crash would. They are {@code node-1}, {@code zone-a} or {@code all}, here and below. */
    public void kill(String nodes) {
        tell("kill", nodes);
    }

    /** Starts those that do not run, with their data, and waits until they serve. */
    public void restart(String nodes) {
        tell("start", nodes);
    }

    /** Freezes nodes: they are there, but answer nothing. */
    public void pause(String nodes) {
        tell("pause", nodes);
    }

    public void resume(String nodes) {
        tell("resume", nodes);
    }

    /** Undoes what was done to nodes. */
    public synchronized void heal() {
        if (touched) {
            resume("all");
            restart("all");
            touched = false;
        }
    }

    /** Ends all nodes. Their data are gone. */
    @Override
    public void close() {
        input.close();
        try {
            if (!process.waitFor(PATIENCE.toSeconds(), TimeUnit.SECONDS)) {
                process.descendants().forEach(ProcessHandle::destroyForcibly);
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }

    private Optional<String> exported(String name) {
        String start = "export " + name + "=";
        return greeting.stream()
                .filter(line -> line.startsWith(start))
                .map(line -> line.substring(start.length()))
                .findFirst();
    }

    private synchronized void tell(String verb, String nodes) {
        touched = true;
        input.println(verb + " " + nodes);
        readUntil(
                line -> verb.equals("start") ? line.equals(nodes + " runs and serves") : line.endsWith("ed " + nodes));
    }

    private List<String> readUntil(Predicate<String> wanted) {
        var read = new ArrayList<String>();
        long end = System.nanoTime() + PATIENCE.toNanos();
        try {
            while (true) {
                Optional<String> next = lines.poll(end - System.nanoTime(), TimeUnit.NANOSECONDS);
                if (next == null || next.isEmpty()) {
                    throw new IllegalStateException(
                            next != null && read.isEmpty() && greeting == null
                                    ? "tests need the program dynamo-local, in PATH or named by DYNAMO_LOCAL"
                                    : "dynamo-local does not answer. It has said: " + String.join("\n", read));
                }
                String line = next.get().strip();
                if (line.startsWith("error:") || line.startsWith("dynamo-local: error:")) {
                    throw new IllegalStateException(line);
                }
                read.add(line);
                if (wanted.test(line)) {
                    return read;
                }
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            throw new IllegalStateException("interrupted while waiting for dynamo-local", interrupt);
        }
    }
}
