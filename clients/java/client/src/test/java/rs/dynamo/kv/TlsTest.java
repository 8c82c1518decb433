package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.untilGetFails;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.util.function.Function;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

@Ring(tls = true)
class TlsTest {
    @TempDir
    Path directory;

    private void copy(LocalRing ring, String from, String to) throws IOException {
        Files.copy(
                ring.credentials().orElseThrow().resolve(from),
                directory.resolve(to),
                StandardCopyOption.REPLACE_EXISTING);
    }

    @Test
    void theTokenIsReadForEachCall(LocalRing ring) throws IOException {
        copy(ring, "ca.crt", "ca.crt");
        try (var client = ring.builder().credentials(directory).open()) {
            var kv = Eventually.withLongTimeouts(client);
            assertEquals(
                    "NO_IDENTITY",
                    assertThrows(DeniedException.class, () -> kv.get("a")).reason());
            assertEquals("ping", assertThrows(DeniedException.class, kv::ping).operation());
            Files.writeString(directory.resolve("token"), "no.such.token\n");
            assertEquals(
                    "INVALID_TOKEN",
                    assertThrows(DeniedException.class, () -> kv.get("a")).reason());
        }
    }

    @Test
    void callRetriesDenialWithFreshCredentials(LocalRing ring) throws IOException {
        checkDenial(ring, kv -> kv.get("a"));
    }

    @Test
    void watchRetriesDenialWithFreshCredentials(LocalRing ring) throws IOException {
        checkDenial(ring, kv -> kv.watch("a").iterator().next());
    }

    private void checkDenial(LocalRing ring, Function<Client, Found> read) throws IOException {
        copy(ring, "ca.crt", "ca.crt");
        try (var client = ring.builder().credentials(directory).open()) {
            var kv = Eventually.withLongTimeouts(client);
            assertThrows(DeniedException.class, () -> read.apply(kv));
            copy(ring, "tls.key", "tls.key");
            copy(ring, "tls.crt", "tls.crt");
            assertTrue(read.apply(kv).isAbsent());
        }
    }

    @Test
    void rotatedCertificatesTriggerNewConnections(LocalRing ring) throws IOException {
        // The client certificate is not the CA of the nodes' certificates.
        copy(ring, "tls.crt", "ca.crt");
        try (var kv = ring.builder().credentials(directory).open()) {
            untilGetFails(kv, error -> error.getMessage().contains("PKIX"));
            for (String name : new String[] {"tls.key", "tls.crt", "ca.crt"}) {
                copy(ring, name, name);
            }
            assertTrue(Eventually.withLongTimeouts(kv).get("a").isAbsent());
        }
    }

    @Test
    void certificateMustMatchResolvedHostName(LocalRing ring) {
        String port = ring.endpoint().substring(ring.endpoint().lastIndexOf(':'));
        var builder = ring.builder();
        builder.resolver = host -> InetAddress.getAllByName("127.0.0.1");
        try (var right = builder.endpoint("localhost." + port).open();
                var wrong = builder.endpoint("elsewhere.test" + port).open()) {
            assertTrue(Eventually.withLongTimeouts(right).get("a").isAbsent());
            untilGetFails(wrong, error -> error.getMessage().contains("matching elsewhere.test"));
        }
    }
}
