package rs.dynamo.kv;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import java.io.ByteArrayOutputStream;
import java.nio.ByteBuffer;
import java.nio.CharBuffer;
import java.util.List;
import java.util.stream.Stream;

/**
 * Converts keys, set members and field names, which are bytes in the cluster and strings in this client. A byte that is
 * not valid UTF-8 maps to one of the characters U+DC80 to U+DCFF (https://peps.python.org/pep-0383/), so every key
 * round-trips.
 */
public final class Keys {
    private static final int ESCAPE = 0xDC00;
    private static final int DISPLAY_LENGTH_MAX = 100;

    private Keys() {}

    /** Returns the key with these bytes. */
    public static String of(byte[] bytes) {
        var in = ByteBuffer.wrap(bytes);
        var out = CharBuffer.allocate(bytes.length);
        var decoder = UTF_8.newDecoder();
        while (decoder.decode(in, out, true).isError()) {
            out.put((char) (ESCAPE | Byte.toUnsignedInt(in.get())));
        }
        return out.flip().toString();
    }

    /** Returns the bytes of a key. */
    public static byte[] bytes(String key) {
        var out = new ByteArrayOutputStream(key.length());
        int from = 0;
        for (int index = 0; index < key.length(); index = key.offsetByCodePoints(index, 1)) {
            int point = key.codePointAt(index);
            if (Character.getType(point) != Character.SURROGATE) {
                continue;
            }
            if (point < ESCAPE + 0x80 || point > ESCAPE + 0xFF) {
                // The JDK would encode it as a question mark, so distinct keys would collide.
                throw new InvalidException("\"" + forDisplay(key) + "\" contains an unpaired surrogate");
            }
            out.writeBytes(key.substring(from, index).getBytes(UTF_8));
            out.write(point);
            from = index + 1;
        }
        out.writeBytes(key.substring(from).getBytes(UTF_8));
        return out.toByteArray();
    }

    static ByteString toWire(String key) {
        return ByteString.copyFrom(bytes(key));
    }

    static List<ByteString> allToWire(String... keys) {
        return Stream.of(keys).map(Keys::toWire).toList();
    }

    static String fromWire(ByteString key) {
        return of(key.toByteArray());
    }

    /** Truncates a key and escapes its control characters, for logs and error messages. */
    static String forDisplay(String key) {
        var out = new StringBuilder();
        key.codePoints().limit(DISPLAY_LENGTH_MAX).forEach(point -> {
            boolean needsEscape = Character.isISOControl(point) || Character.getType(point) == Character.SURROGATE;
            out.append(needsEscape ? String.format("\\u%04x", point) : Character.toString(point));
        });
        return out + (key.codePointCount(0, key.length()) > DISPLAY_LENGTH_MAX ? "..." : "");
    }
}
