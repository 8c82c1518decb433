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

/** A folder of credentials, whose files may change at any time. */
record Credentials(Path folder) {
    /** What connections are made with, and the texts of the files that it came from. */
    record Tls(List<String> texts, SslContext context) {}

    /** What is there now: {@code before}, which may be null, if nothing has changed. */
    Tls tls(Tls before) {
        String ca = text("ca.crt");
        String certificate = text("tls.crt");
        String key = text("tls.key");
        var texts = List.of(ca, certificate, key);
        if (before != null && before.texts().equals(texts)) {
            return before;
        }
        if (certificate.isEmpty() != key.isEmpty()) {
            throw new InvalidException(folder + " must have both tls.crt and tls.key, or neither");
        }
        if (ca.isEmpty()) {
            throw new InvalidException(
                    folder.resolve("ca.crt") + " is missing: the certificate of who signs for the nodes");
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
            throw new InvalidException("cannot use " + folder.resolve(file) + ": " + error.getMessage());
        }
    }

    /** Empty if there is none. Kubernetes exchanges it every hour or so. */
    String token() {
        String token = text("token");
        if (token.chars().anyMatch(one -> one <= ' ' || one > '~')) {
            throw new InvalidException(
                    folder.resolve("token") + " is no token: one has no spaces and no special characters");
        }
        return token;
    }

    /** The text of a file, however an editor or a shell has saved it. Empty if there is none. */
    String text(String name) {
        try {
            byte[] content = Files.readAllBytes(folder.resolve(name));
            // UTF-16 begins with 0xFE or 0xFF, which UTF-8 never has.
            boolean wide = content.length > 0 && Byte.toUnsignedInt(content[0]) >= 0xFE;
            return new String(content, wide ? UTF_16 : UTF_8)
                    .replace("\uFEFF", "")
                    .strip();
        } catch (NoSuchFileException absent) {
            return "";
        } catch (IOException error) {
            throw new InvalidException("cannot read " + folder.resolve(name) + ": " + error);
        }
    }
}
