package rs.dynamo.kv;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.regex.Pattern;

/** Where the nodes are, and who the client is. Without credentials, which are null then, it speaks plaintext. */
record Endpoints(List<Place> places, Credentials credentials) {
    static final Path POD_FOLDER = Path.of("/var/run/dynamo");

    private static final Pattern PLACE = Pattern.compile(
            "(?:(?<scheme>(?i)https?)://)?(?:\\[(?<six>[\\w:.%-]+)]|(?<name>[\\w.-]+)):(?<port>\\d{1,5})/?");

    /** A name that may stand for many nodes. */
    record Place(String host, int port) {
        @Override
        public String toString() {
            return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
        }
    }

    /** From the arguments, which may be null; else from the environment; else from the folder that pods have. */
    static Endpoints find(String endpoint, Path folder, Map<String, String> environment, Path podFolder) {
        String named = environment.getOrDefault("DYNAMO_CREDENTIALS", "");
        if (folder == null && !named.isEmpty()) {
            folder = Path.of(named);
        } else if (folder == null && Files.isDirectory(podFolder)) {
            folder = podFolder;
        }
        Credentials credentials = folder == null ? null : new Credentials(folder);
        if (endpoint == null || endpoint.isBlank()) {
            endpoint = environment.getOrDefault("DYNAMO_ENDPOINT", "");
        }
        if (endpoint.isBlank() && credentials != null) {
            endpoint = credentials.text("endpoint");
        }

        var places = new LinkedHashSet<Place>();
        var schemes = new HashSet<String>();
        for (String part : endpoint.split("[,\\s]+")) {
            if (part.isEmpty()) {
                continue;
            }
            var match = PLACE.matcher(part);
            int port = match.matches() ? Integer.parseInt(match.group("port")) : 0;
            if (port < 1 || port > 65535) {
                throw new InvalidException(
                        "endpoint \"" + Keys.shown(part) + "\" is not HOST:PORT, as 127.0.0.1:7700 is");
            }
            places.add(new Place(match.group(match.group("six") == null ? "name" : "six"), port));
            if (match.group("scheme") != null) {
                schemes.add(match.group("scheme").toLowerCase(Locale.ROOT));
            }
        }
        if (places.isEmpty()) {
            throw new InvalidException("where are the nodes? Call endpoint(\"HOST:PORT\"), or set DYNAMO_ENDPOINT."
                    + " `dynamo-local --temporary -- COMMAND` starts nodes on this machine, and sets it");
        }
        if (schemes.size() > 1) {
            throw new InvalidException("the endpoint has both http:// and https://");
        }
        if (schemes.contains("https") && credentials == null) {
            throw new InvalidException("https:// needs credentials: a folder with the cluster's ca.crt");
        }
        return new Endpoints(List.copyOf(places), schemes.contains("http") ? null : credentials);
    }
}
