package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.IOException;
import java.lang.reflect.Method;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import javax.tools.ToolProvider;
import rs.dynamo.kv.junit.LocalRing;

/**
 * A Java code block of README.md, compiled and loaded. The only change to the source is that {@code Client.open} is
 * replaced by {@link #open}, which connects to the test's cluster with timeouts that suit a loaded machine.
 */
public final class ReadmeExample {
    static volatile LocalRing ring;

    private final Class<?> type;
    private final String source;

    private ReadmeExample(Class<?> type, String source) {
        this.type = type;
        this.source = source;
    }

    public static Client open(String bucket) {
        return Eventually.withLongTimeouts(ring.builder().bucket(bucket).open());
    }

    /** Compiles all examples in {@code directory}, and returns them by class name. */
    static Map<String, ReadmeExample> compileAll(Path directory) throws IOException, ClassNotFoundException {
        var sources = new LinkedHashMap<String, String>();
        var arguments = new ArrayList<>(List.of("-proc:none", "-cp", System.getProperty("java.class.path")));
        for (String source : groups("(?s)```java\n(.*?)```", Files.readString(Path.of("../README.md")))) {
            String name =
                    groups("(?m)^(?:public )?(?:class|record) (\\w+)", source).get(0);
            String redirected = source.replace("Client.open(", ReadmeExample.class.getName() + ".open(");
            arguments.add(Files.writeString(directory.resolve(name + ".java"), redirected)
                    .toString());
            sources.put(name, source);
        }
        assertEquals(0, ToolProvider.getSystemJavaCompiler().run(null, null, null, arguments.toArray(String[]::new)));
        var loader = new URLClassLoader(new URL[] {directory.toUri().toURL()}, ReadmeExample.class.getClassLoader());
        var examples = new LinkedHashMap<String, ReadmeExample>();
        for (var source : sources.entrySet()) {
            examples.put(source.getKey(), new ReadmeExample(loader.loadClass(source.getKey()), source.getValue()));
        }
        return examples;
    }

    private static List<String> groups(String pattern, String text) {
        return Pattern.compile(pattern)
                .matcher(text)
                .results()
                .map(match -> match.group(1))
                .toList();
    }

    /** Returns the lines that the example's {@code // prints} comments announce. */
    List<String> expectedOutput() {
        return groups("// prints (.*)", source);
    }

    List<Method> methods() {
        return List.of(type.getDeclaredMethods());
    }

    Object newInstance(Object... arguments) {
        var constructor = type.getDeclaredConstructors()[0];
        constructor.setAccessible(true);
        try {
            return constructor.newInstance(arguments);
        } catch (ReflectiveOperationException error) {
            throw new AssertionError(type.getName() + " failed", error);
        }
    }

    /** Calls a method of the example. {@code instance} is null for a static method. */
    Object call(Object instance, String name, Object... arguments) {
        var method = Stream.of(type.getDeclaredMethods())
                .filter(candidate -> candidate.getName().equals(name))
                .findFirst()
                .orElseThrow();
        method.setAccessible(true);
        try {
            return method.invoke(instance, arguments);
        } catch (ReflectiveOperationException error) {
            if (error.getCause() instanceof DynamoException failure) {
                throw failure;
            }
            throw new AssertionError(type.getName() + "." + name + " failed", error);
        }
    }
}
