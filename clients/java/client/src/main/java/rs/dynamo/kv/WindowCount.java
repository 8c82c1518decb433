package rs.dynamo.kv;

import java.time.Duration;

/**
 * The result of {@link Client.Counter#addInWindow}.
 *
 * @param count the counter's value after the increment
 * @param remaining the time until the counter expires, or the whole window if the node does not report an expiry
 */
public record WindowCount(long count, Duration remaining) {}
