package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import java.io.ByteArrayOutputStream;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;

/**
 * Keys and members of sets are bytes in the cluster, and text here. A byte that is no UTF-8 becomes one of the
 * characters U+DC80 to U+DCFF (https://peps.python.org/pep-0383/), so every key survives the way there and back.
 */
public final class Keys {
    private static final int ESCAPE = 0xDC00;
    private static final int SHOWN_MAX = 100;

    private Keys() {}

    /** The key that has these bytes. */
    public static String of(byte[] bytes) {
        var in = ByteBuffer.wrap(bytes);
        var out = CharBuffer.allocate(bytes.length);
        var decoder = UTF_8.newDecoder();
        while (decoder.decode(in, out, true).isError()) {
            out.put((char) (ESCAPE | Byte.toUnsignedInt(in.get())));
        }
        return out.flip().toString();
    }

    /** The bytes of a key. */
    public static byte[] bytes(String key) {
        var out = new ByteArrayOutputStream(key.length());
        int from = 0;
        for (int at = 0; at < key.length(); at = key.offsetByCodePoints(at, 1)) {
            int point = key.codePointAt(at);
            if (Character.getType(point) != Character.SURROGATE) {
                continue;
            }
            if (point < ESCAPE + 0x80 || point > ESCAPE + 0xFF) {
                // The JDK would write a question mark, and two keys would become one.
                throw new InvalidException("\"" + shown(key) + "\" has half of a surrogate pair");
            }
            out.writeBytes(key.substring(from, at).getBytes(UTF_8));
            out.write(point);
            from = at + 1;
        }
        out.writeBytes(key.substring(from).getBytes(UTF_8));
        return out.toByteArray();
    }

    static ByteString toWire(String key) {
        return ByteString.copyFrom(bytes(key));
    }

    static String fromWire(ByteString key) {
        return of(key.toByteArray());
    }

    /** Short and on one line, for a log. */
    static String shown(String key) {
        var out = new StringBuilder();
        key.codePoints().limit(SHOWN_MAX).forEach(point -> {
            boolean odd = Character.isISOControl(point) || Character.getType(point) == Character.SURROGATE;
            out.append(odd ? String.format("\\u%04x", point) : Character.toString(point));
        });
        return out + (key.codePointCount(0, key.length()) > SHOWN_MAX ? "..." : "");
    }
}
