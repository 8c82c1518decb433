package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import java.nio.ByteBuffer;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.stream.Stream;
import rs.dynamo.kv.internal.Kv;

/** One validated version of the ring, which maps keys to their primaries. */
final class RingMap {
    private static final int CLUSTER_ID_BYTES = 16;

    private final Kv.Ring ring;
    private final List<Integer> primaries;

    private RingMap(Kv.GetRingResponse response) {
        ring = response.getRing();
        primaries = response.getPrimariesList();
    }

    /** Returns the ring of a response, or nothing if the response has no primaries or is inconsistent. */
    static Optional<RingMap> of(Kv.GetRingResponse response) {
        var ring = response.getRing();
        boolean isConsistent = Integer.bitCount(ring.getOwnersCount()) == 1
                && ring.getFactor() >= 1
                && response.getPrimariesCount() == (long) ring.getOwnersCount() * ring.getFactor()
                && ring.getClusterId().size() == CLUSTER_ID_BYTES
                && Stream.concat(ring.getOwnersList().stream(), response.getPrimariesList().stream())
                        .allMatch(index -> index >= 0 && index < ring.getMembersCount());
        return isConsistent ? Optional.of(new RingMap(response)) : Optional.empty();
    }

    long epoch() {
        return ring.getEpoch();
    }

    ByteString clusterId() {
        return ring.getClusterId();
    }

    String clusterUuid() {
        return clusterOf(ring);
    }

    /** Returns the id of a ring's cluster as a UUID, or an empty string if the id is invalid. */
    static String clusterOf(Kv.Ring ring) {
        var bytes = ring.getClusterId().asReadOnlyByteBuffer();
        return bytes.remaining() == CLUSTER_ID_BYTES ? new UUID(bytes.getLong(), bytes.getLong()).toString() : "";
    }

    List<Kv.RingMember> members() {
        return ring.getMembersList();
    }

    boolean isOlderThan(RingMap other) {
        return clusterId().equals(other.clusterId()) && epoch() < other.epoch();
    }

    /**
     * Returns the key's primaries as indexes into {@link #members}: first those in {@code zone}, unless it is empty,
     * and otherwise in the order of the ring.
     */
    int[] primaries(String bucket, ByteString key, String zone) {
        int[] indexes = new int[ring.getFactor()];
        int first = partition(bucket, key, ring.getOwnersCount()) * indexes.length;
        int inZone = 0;
        for (int i = 0; i < indexes.length; i++) {
            int index = primaries.get(first + i);
            int position = !zone.isEmpty() && ring.getMembers(index).getZone().equals(zone) ? inZone++ : i;
            System.arraycopy(indexes, position, indexes, position + 1, i - position);
            indexes[position] = index;
        }
        return indexes;
    }

    /** Returns the partition of a key, as kv.proto defines it. {@code partitions} must be a power of two. */
    static int partition(String bucket, ByteString key, int partitions) {
        byte[] name = bucket.getBytes(UTF_8);
        var input = ByteBuffer.allocate(2 * Integer.BYTES + name.length + key.size());
        key.copyTo(input.putInt(name.length).put(name).putInt(key.size()));
        try {
            byte[] hash = MessageDigest.getInstance("SHA-256").digest(input.array());
            return (int) (Integer.toUnsignedLong(ByteBuffer.wrap(hash).getInt()) * partitions >>> Integer.SIZE);
        } catch (NoSuchAlgorithmException missing) {
            throw new IllegalStateException("every Java platform must provide SHA-256", missing);
        }
    }
}
