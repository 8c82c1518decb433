package rs.dynamo.kv.junit;

import java.util.Optional;
import java.util.UUID;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ExtensionContext.Namespace;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;
import org.junit.platform.commons.support.AnnotationSupport;
import rs.dynamo.kv.Client;

/** What {@link Ring} does. */
final class RingExtension implements ParameterResolver, AfterEachCallback {
    private static final Namespace NAMESPACE = Namespace.create(RingExtension.class);

    /** JUnit closes it with its store: up to 5.12 by the first interface, since then by the second. */
    @SuppressWarnings("deprecation")
    private record Kept<T>(T value, Runnable end) implements ExtensionContext.Store.CloseableResource, AutoCloseable {
        @Override
        public void close() {
            end.run();
        }
    }

    @Override
    public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
        Class<?> type = parameter.getParameter().getType();
        return type == Client.class || type == LocalRing.class;
    }

    @Override
    public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
        Ring wanted = wanted(context);
        var kept =
                context.getRoot().getStore(NAMESPACE).getOrComputeIfAbsent(wanted, same -> start(wanted), Kept.class);
        var ring = (LocalRing) kept.value();
        if (parameter.getParameter().getType() == LocalRing.class) {
            return ring;
        }
        Client client = ring.builder().open();
        context.getStore(NAMESPACE).put(UUID.randomUUID(), new Kept<>(client, client::close));
        return client;
    }

    private static Kept<LocalRing> start(Ring wanted) {
        var ring = wanted.tls() ? LocalRing.start(wanted.nodes(), "--tls") : LocalRing.start(wanted.nodes());
        return new Kept<>(ring, ring::close);
    }

    @Override
    public void afterEach(ExtensionContext context) {
        // A test may also have got the ring of its class, through the constructor.
        for (var at = Optional.of(context); at.isPresent(); at = at.get().getParent()) {
            AnnotationSupport.findAnnotation(at.get().getElement(), Ring.class)
                    .map(kind -> context.getRoot().getStore(NAMESPACE).get(kind, Kept.class))
                    .ifPresent(kept -> ((LocalRing) kept.value()).heal());
        }
    }

    /** That of the test, else of the nearest class around it. */
    private static Ring wanted(ExtensionContext context) {
        return AnnotationSupport.findAnnotation(context.getElement(), Ring.class)
                .orElseGet(() -> wanted(context.getParent().orElseThrow()));
    }
}
