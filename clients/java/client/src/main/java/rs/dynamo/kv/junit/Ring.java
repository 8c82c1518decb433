package rs.dynamo.kv.junit;

import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.junit.jupiter.api.extension.ExtendWith;

/**
 * Provides a real cluster to a test class or method. A {@link rs.dynamo.kv.Client} parameter receives a client with a
 * unique bucket, and a {@link LocalRing} parameter receives the cluster.
 *
 * <p>Tests with the same settings share one cluster. Killed and paused nodes are restored after each test, so tests
 * that inject faults must not run in parallel with other tests.
 */
@Target({ElementType.TYPE, ElementType.METHOD})
@Retention(RetentionPolicy.RUNTIME)
@Inherited
@ExtendWith(RingExtension.class)
public @interface Ring {
    int nodes() default 1;

    /** Whether the nodes use TLS and require {@link LocalRing#credentials}. */
    boolean tls() default false;
}
