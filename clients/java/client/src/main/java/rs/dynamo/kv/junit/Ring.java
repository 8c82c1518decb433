package rs.dynamo.kv.junit;

import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.junit.jupiter.api.extension.ExtendWith;

/**
 * Gives the tests of a class, or one test, a real ring. A parameter of the type {@link rs.dynamo.kv.Client} gets a
 * client with a bucket of its own, and one of the type {@link LocalRing} gets the ring.
 *
 * <p>All tests that ask for the same kind of ring share one. After each, nodes that were killed or paused serve again.
 * So tests that do this to nodes must not run in parallel with others.
 */
@Target({ElementType.TYPE, ElementType.METHOD})
@Retention(RetentionPolicy.RUNTIME)
@Inherited
@ExtendWith(RingExtension.class)
public @interface Ring {
    int nodes() default 1;

    /** Whether the nodes speak TLS, and serve only who has {@link LocalRing#credentials}. */
    boolean tls() default false;
}
