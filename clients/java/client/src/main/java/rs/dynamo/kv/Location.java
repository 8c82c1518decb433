package rs.dynamo.kv;

/** Selects between a member's name and its IP address, as specified in clients/conformance/routing.md. Thread-safe. */
final class Location {
    /** The last IP address that a ring has reported, or an empty string. */
    private String ip;
    /** Connections use the name while {@link #ip} has this value. */
    private String skippedIp;

    Location(String ip) {
        this.ip = ip;
        skippedIp = ip;
    }

    synchronized boolean hasIp() {
        return !ip.isEmpty();
    }

    /** Returns the IP address for the next connection, or an empty string for the name. */
    synchronized String nextIp() {
        return ip.equals(skippedIp) ? "" : ip;
    }

    /** Records a failed handshake at an IP address, or at the name if {@code failedIp} is empty. */
    synchronized void onFailure(String failedIp) {
        skippedIp = failedIp;
    }

    /** Stores the IP address from a ring. Returns true if the address has changed. */
    synchronized boolean update(String reportedIp) {
        if (reportedIp.isEmpty() || reportedIp.equals(ip)) {
            return false;
        }
        ip = reportedIp;
        return true;
    }
}
