package rs.dynamo.kv;

import java.util.List;

/**
 * A snapshot of a client's routing state.
 *
 * @param cluster the UUID of the client's cluster; empty until a node has reported it
 * @param zone the client's zone, or an empty string
 * @param members the ids of the ring's members; empty without a ring
 * @param connected the ids of the members to which the client has a ready stream
 */
public record ClientStatus(String cluster, String zone, List<String> members, List<String> connected) {}
