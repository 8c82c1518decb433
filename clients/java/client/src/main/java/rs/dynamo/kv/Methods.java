package rs.dynamo.kv;

import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.MessageLite;
import com.google.protobuf.Parser;
import io.grpc.MethodDescriptor;
import io.grpc.MethodDescriptor.MethodType;
import io.grpc.Status;
import java.io.ByteArrayInputStream;
import java.io.InputStream;
import rs.dynamo.kv.internal.Kv;

/** The calls of the service, by their paths on the wire. */
final class Methods {
    /** The largest reply: a key with many large values. */
    static final int REPLY_BYTES_MAX = 64 << 20;

    static final MethodDescriptor<Kv.GetRequest, Kv.GetResponse> GET = unary("Get", Kv.GetResponse.parser());
    static final MethodDescriptor<Kv.BatchGetRequest, Kv.BatchGetResponse> BATCH_GET =
            unary("BatchGet", Kv.BatchGetResponse.parser());
    static final MethodDescriptor<Kv.ReplicaGetRequest, Kv.ReplicaGetResponse> REPLICA_GET =
            unary("ReplicaGet", Kv.ReplicaGetResponse.parser());
    static final MethodDescriptor<Kv.ListKeysRequest, Kv.ListKeysResponse> LIST_KEYS =
            stream("ListKeys", Kv.ListKeysResponse.parser());
    static final MethodDescriptor<Kv.WatchRequest, Kv.WatchEvent> WATCH = stream("Watch", Kv.WatchEvent.parser());
    static final MethodDescriptor<Kv.PutRequest, Kv.PutResponse> PUT = unary("Put", Kv.PutResponse.parser());
    static final MethodDescriptor<Kv.PutIfRequest, Kv.PutIfResponse> PUT_IF = unary("PutIf", Kv.PutIfResponse.parser());
    static final MethodDescriptor<Kv.DeleteRequest, Kv.DeleteResponse> DELETE =
            unary("Delete", Kv.DeleteResponse.parser());
    static final MethodDescriptor<Kv.UpdateRequest, Kv.UpdateResponse> UPDATE =
            unary("Update", Kv.UpdateResponse.parser());
    static final MethodDescriptor<Kv.EnsureBucketRequest, Kv.EnsureBucketResponse> ENSURE_BUCKET =
            unary("EnsureBucket", Kv.EnsureBucketResponse.parser());

    private Methods() {}

    private static <Q extends MessageLite, R extends MessageLite> MethodDescriptor<Q, R> unary(
            String name, Parser<R> reply) {
        return method(name, MethodType.UNARY, reply);
    }

    private static <Q extends MessageLite, R extends MessageLite> MethodDescriptor<Q, R> stream(
            String name, Parser<R> reply) {
        return method(name, MethodType.SERVER_STREAMING, reply);
    }

    private static <Q extends MessageLite, R extends MessageLite> MethodDescriptor<Q, R> method(
            String name, MethodType type, Parser<R> reply) {
        return MethodDescriptor.newBuilder(new Bytes<Q>(null), new Bytes<>(reply))
                .setFullMethodName("dynamo.v1.KeyValue/" + name)
                .setType(type)
                .build();
    }

    /** Spares programs grpc-protobuf and what it brings. Requests need no parser. */
    private record Bytes<M extends MessageLite>(Parser<M> parser) implements MethodDescriptor.Marshaller<M> {
        @Override
        public InputStream stream(M message) {
            return new ByteArrayInputStream(message.toByteArray());
        }

        @Override
        public M parse(InputStream stream) {
            try {
                return parser.parseFrom(stream);
            } catch (InvalidProtocolBufferException error) {
                throw Status.INTERNAL
                        .withDescription("the reply cannot be read")
                        .withCause(error)
                        .asRuntimeException();
            }
        }
    }
}
