package rs.dynamo.kv;

import java.io.ByteArrayInputStream;
import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.regex.Pattern;

/** Certificates and keys from PEM files. */
final class Pem {
    private static final Pattern CERTIFICATE = Pattern.compile("-----BEGIN CERTIFICATE-----([^-]*)-----END");
    /** Encrypted keys have another name, or headers with dashes. */
    private static final Pattern KEY = Pattern.compile("-----BEGIN (RSA |EC )?PRIVATE KEY-----([^-]*)-----END");

    private static final int INTEGER = 0x02;
    private static final int OCTET_STRING = 0x04;
    private static final int SEQUENCE = 0x30;

    private Pem() {}

    static List<X509Certificate> certificates(String text) throws GeneralSecurityException {
        var factory = CertificateFactory.getInstance("X.509");
        var all = new ArrayList<X509Certificate>();
        for (var match = CERTIFICATE.matcher(text); match.find(); ) {
            byte[] der = Base64.getMimeDecoder().decode(match.group(1));
            all.add((X509Certificate) factory.generateCertificate(new ByteArrayInputStream(der)));
        }
        if (all.isEmpty()) {
            throw new GeneralSecurityException("it holds no certificate in PEM");
        }
        return all;
    }

    /**
     * The private key that goes with a certificate's public one. The JDK reads only PKCS #8, while cert-manager writes
     * PKCS #1 and SEC 1. PKCS #8 is one of these with a version and the algorithm before it (RFC 5208, section 5).
     */
    static PrivateKey key(String text, PublicKey partner) throws GeneralSecurityException {
        var match = KEY.matcher(text);
        if (!match.find()) {
            throw new GeneralSecurityException("it holds no private key in PEM, or one with a password");
        }
        byte[] der = Base64.getMimeDecoder().decode(match.group(2));
        if (match.group(1) != null) {
            der = element(SEQUENCE, element(INTEGER, new byte[1]), algorithm(partner), element(OCTET_STRING, der));
        }
        return KeyFactory.getInstance(partner.getAlgorithm()).generatePrivate(new PKCS8EncodedKeySpec(der));
    }

    /** The first element of SubjectPublicKeyInfo (RFC 5280, section 4.1). For RSA and named curves it is short. */
    private static byte[] algorithm(PublicKey key) {
        byte[] der = key.getEncoded();
        int start = 2 + (der[1] < 0 ? der[1] & 0x7F : 0);
        return Arrays.copyOfRange(der, start, start + 2 + der[start + 1]);
    }

    private static byte[] element(int tag, byte[]... parts) {
        int length = Arrays.stream(parts).mapToInt(part -> part.length).sum();
        // DER has one form for each length: the shortest.
        int more = length < 0x80 ? 0 : (Integer.SIZE - Integer.numberOfLeadingZeros(length) + 7) / 8;
        var out = ByteBuffer.allocate(2 + more + length).put((byte) tag).put((byte) (more == 0 ? length : 0x80 | more));
        for (int place = more - 1; place >= 0; place--) {
            out.put((byte) (length >> 8 * place));
        }
        Arrays.stream(parts).forEach(out::put);
        return out.array();
    }
}
