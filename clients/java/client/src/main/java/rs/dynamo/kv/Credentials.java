package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_16;
import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.netty.shaded.io.grpc.netty.GrpcSslContexts;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContext;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContextBuilder;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslProvider;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.util.List;

/** A credentials directory, whose files may be rotated at any time. */
record Credentials(Path directory) {
    /** A TLS context and the contents of the files that it was built from. */
    record Tls(List<String> texts, SslContext context) {}

    /** Loads the TLS context. Returns {@code previous}, which may be null, if the files are unchanged. */
    Tls tls(Tls previous) {
        String ca = text("ca.crt");
        String certificate = text("tls.crt");
        String key = text("tls.key");
        var texts = List.of(ca, certificate, key);
        if (previous != null && previous.texts().equals(texts)) {
            return previous;
        }
        if (certificate.isEmpty() != key.isEmpty()) {
            throw new InvalidException(directory + " must have both tls.crt and tls.key, or neither");
        }
        if (ca.isEmpty()) {
            throw new InvalidException(
                    directory.resolve("ca.crt") + " is missing: it must contain the cluster's CA certificate");
        }
        String file = "ca.crt";
        try {
            // The JDK's TLS needs no native library, so it is the same on every system and in both artifacts.
            var builder = GrpcSslContexts.configure(SslContextBuilder.forClient(), SslProvider.JDK)
                    .trustManager(Pem.certificates(ca));
            if (!key.isEmpty()) {
                file = "tls.crt";
                var chain = Pem.certificates(certificate);
                file = "tls.key";
                builder.keyManager(Pem.key(key, chain.get(0).getPublicKey()), chain);
            }
            return new Tls(texts, builder.build());
        } catch (GeneralSecurityException | IOException | IllegalArgumentException error) {
            throw new InvalidException("cannot use " + directory.resolve(file) + ": " + error.getMessage());
        }
    }

    /** Reads the bearer token, which Kubernetes rotates about hourly. Returns an empty string if there is none. */
    String token() {
        String token = text("token");
        if (token.chars().anyMatch(character -> character <= ' ' || character > '~')) {
            throw new InvalidException(directory.resolve("token")
                    + " is not a valid token: only printable ASCII without spaces is allowed");
        }
        return token;
    }

    /** Reads a UTF-8 or UTF-16 file without its BOM and surrounding whitespace. A missing file reads as empty. */
    String text(String name) {
        try {
            byte[] content = Files.readAllBytes(directory.resolve(name));
            // A UTF-16 BOM starts with 0xFE or 0xFF, which never occur in UTF-8.
            boolean isUtf16 = content.length > 0 && Byte.toUnsignedInt(content[0]) >= 0xFE;
            return new String(content, isUtf16 ? UTF_16 : UTF_8)
                    .replace("\uFEFF", "")
                    .strip();
        } catch (NoSuchFileException absent) {
            return "";
        } catch (IOException error) {
            throw new InvalidException("cannot read " + directory.resolve(name) + ": " + error);
        }
    }
}
