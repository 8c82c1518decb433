package rs.dynamo.kv;

import java.lang.System.Logger.Level;

/** The client's log, which is the {@link System.Logger} {@code rs.dynamo.kv}. */
final class Log {
    private static final System.Logger LOGGER = System.getLogger("rs.dynamo.kv");

    private Log() {}

    static void warn(String message) {
        LOGGER.log(Level.WARNING, message);
    }

    static void error(String message, Throwable cause) {
        LOGGER.log(Level.ERROR, message, cause);
    }
}
