package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static rs.dynamo.kv.Eventually.until;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import rs.dynamo.kv.junit.LocalRing;
import rs.dynamo.kv.junit.Ring;

@Ring(tls = true)
class TlsTest {
    @TempDir
    Path folder;

    private void copy(LocalRing ring, String from, String to) throws IOException {
        Files.copy(
                ring.credentials().orElseThrow().resolve(from),
                folder.resolve(to),
                StandardCopyOption.REPLACE_EXISTING);
    }

    @Test
    void theTokenIsReadForEachCall(LocalRing ring) throws IOException {
        copy(ring, "ca.crt", "ca.crt");
        try (var client = ring.builder().credentials(folder).open()) {
            var kv = Eventually.patient(client);
            assertEquals(
                    "NO_IDENTITY",
                    assertThrows(DeniedException.class, () -> kv.get("a")).reason());
            Files.writeString(folder.resolve("token"), "no.such.token\n");
            assertEquals(
                    "INVALID_TOKEN",
                    assertThrows(DeniedException.class, () -> kv.get("a")).reason());
        }
    }

    @Test
    void newCertificatesGetNewConnections(LocalRing ring) throws IOException {
        // It has signed nothing.
        copy(ring, "tls.crt", "ca.crt");
        try (var kv = ring.builder().credentials(folder).open()) {
            refused(kv, "PKIX");
            for (String name : new String[] {"tls.key", "tls.crt", "ca.crt"}) {
                copy(ring, name, name);
            }
            assertTrue(Eventually.patient(kv).get("a").isAbsent());
        }
    }

    @Test
    void theCertificateMustHaveTheNameThatWasLookedUp(LocalRing ring) {
        String port = ring.endpoint().substring(ring.endpoint().lastIndexOf(':'));
        var builder = ring.builder();
        builder.resolver = host -> InetAddress.getAllByName("127.0.0.1");
        try (var right = builder.endpoint("localhost." + port).open();
                var wrong = builder.endpoint("elsewhere.test" + port).open()) {
            assertTrue(Eventually.patient(right).get("a").isAbsent());
            refused(wrong, "matching elsewhere.test");
        }
    }

    private static void refused(Client kv, String words) {
        var hasty = kv.withTimeouts(Duration.ofMillis(100), Duration.ofMillis(100));
        until(() -> assertThrows(UnavailableException.class, () -> hasty.get("a"))
                .getMessage()
                .contains(words));
    }
}
