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

/** The JUnit extension behind {@link Ring}. */
final class RingExtension implements ParameterResolver, AfterEachCallback {
    private static final Namespace NAMESPACE = Namespace.create(RingExtension.class);

    /** A value that JUnit closes with its store: through the first interface up to 5.12, then through the second. */
    @SuppressWarnings("deprecation")
    private record Resource<T>(T value, Runnable cleanup)
            implements ExtensionContext.Store.CloseableResource, AutoCloseable {
        @Override
        public void close() {
            cleanup.run();
        }
    }

    @Override
    public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
        Class<?> type = parameter.getParameter().getType();
        return type == Client.class || type == LocalRing.class;
    }

    @Override
    @SuppressWarnings("deprecation") // Applications may use JUnit 5, which lacks computeIfAbsent.
    public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
        Ring settings = findSettings(context);
        var resource = context.getRoot()
                .getStore(NAMESPACE)
                .getOrComputeIfAbsent(settings, key -> start(settings), Resource.class);
        var ring = (LocalRing) resource.value();
        if (parameter.getParameter().getType() == LocalRing.class) {
            return ring;
        }
        Client client = ring.builder().open();
        context.getStore(NAMESPACE).put(UUID.randomUUID(), new Resource<>(client, client::close));
        return client;
    }

    private static Resource<LocalRing> start(Ring settings) {
        var ring = settings.tls() ? LocalRing.start(settings.nodes(), "--tls") : LocalRing.start(settings.nodes());
        return new Resource<>(ring, ring::close);
    }

    @Override
    public void afterEach(ExtensionContext context) {
        // A test may also have received its class's cluster through the constructor.
        for (var current = Optional.of(context);
                current.isPresent();
                current = current.get().getParent()) {
            AnnotationSupport.findAnnotation(current.get().getElement(), Ring.class)
                    .map(settings -> context.getRoot().getStore(NAMESPACE).get(settings, Resource.class))
                    .ifPresent(resource -> ((LocalRing) resource.value()).heal());
        }
    }

    /** Returns the annotation of the test, or else of the nearest enclosing class. */
    private static Ring findSettings(ExtensionContext context) {
        return AnnotationSupport.findAnnotation(context.getElement(), Ring.class)
                .orElseGet(() -> findSettings(context.getParent().orElseThrow()));
    }
}
