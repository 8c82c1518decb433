package rs.dynamo.kv;

import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.MessageLite;
import com.google.protobuf.Parser;
import io.grpc.MethodDescriptor;
import io.grpc.MethodDescriptor.MethodType;
import io.grpc.Status;
import java.io.ByteArrayInputStream;
import java.io.InputStream;
import java.util.stream.Stream;
import rs.dynamo.kv.internal.Kv;

/** The gRPC method descriptors of the KeyValue service. */
final class Methods {
    /** The maximum response size, which allows for a key with many large siblings. */
    static final int REPLY_BYTES_MAX = 64 << 20;

    static final MethodDescriptor<Kv.GetRequest, Kv.GetResponse> GET = unary("Get", Kv.GetResponse.parser());
    static final MethodDescriptor<Kv.GetRequest, Kv.GetResponse> GET_LINEARIZABLE =
            unary("GetLinearizable", Kv.GetResponse.parser());
    static final MethodDescriptor<Kv.BatchGetRequest, Kv.BatchGetResponse> BATCH_GET =
            unary("BatchGet", Kv.BatchGetResponse.parser());
    static final MethodDescriptor<Kv.ReplicaGetRequest, Kv.ReplicaGetResponse> REPLICA_GET =
            unary("ReplicaGet", Kv.ReplicaGetResponse.parser());
    static final MethodDescriptor<Kv.ListKeysRequest, Kv.ListKeysResponse> LIST_KEYS =
            stream("ListKeys", Kv.ListKeysResponse.parser());
    static final MethodDescriptor<Kv.WatchRequest, Kv.WatchEvent> WATCH = stream("Watch", Kv.WatchEvent.parser());
    static final MethodDescriptor<Kv.PutRequest, Kv.PutResponse> PUT = unary("Put", Kv.PutResponse.parser());
    static final MethodDescriptor<Kv.BatchPutRequest, Kv.BatchPutResponse> BATCH_PUT =
            unary("BatchPut", Kv.BatchPutResponse.parser());
    static final MethodDescriptor<Kv.Requests, Kv.Responses> SERVE =
            method("Serve", MethodType.BIDI_STREAMING, Kv.Responses.parser());
    static final MethodDescriptor<Kv.GetRingRequest, Kv.GetRingResponse> GET_RING =
            unary("GetRing", Kv.GetRingResponse.parser());
    static final MethodDescriptor<Kv.OverwriteRequest, Kv.PutResponse> OVERWRITE =
            unary("Overwrite", Kv.PutResponse.parser());
    static final MethodDescriptor<Kv.GetAndTouchRequest, Kv.GetResponse> GET_AND_TOUCH =
            unary("GetAndTouch", Kv.GetResponse.parser());
    static final MethodDescriptor<Kv.PutIfRequest, Kv.PutIfResponse> PUT_IF = unary("PutIf", Kv.PutIfResponse.parser());
    static final MethodDescriptor<Kv.DeleteRequest, Kv.DeleteResponse> DELETE =
            unary("Delete", Kv.DeleteResponse.parser());
    static final MethodDescriptor<Kv.DeleteIfRequest, Kv.DeleteIfResponse> DELETE_IF =
            unary("DeleteIf", Kv.DeleteIfResponse.parser());
    static final MethodDescriptor<Kv.UpdateRequest, Kv.UpdateResponse> UPDATE =
            unary("Update", Kv.UpdateResponse.parser());
    static final MethodDescriptor<Kv.EnsureBucketRequest, Kv.EnsureBucketResponse> ENSURE_BUCKET =
            unary("EnsureBucket", Kv.EnsureBucketResponse.parser());

    private Methods() {}

    /** Clamps a number to the values of a {@code uint32} field in which 0 means "not set". */
    static int toPositiveUint32(long number) {
        return (int) Math.clamp(number, 1, 0xFFFF_FFFFL);
    }

    /** Returns true for the unary calls that store nothing. */
    static boolean isRead(MethodDescriptor<?, ?> method) {
        return method == GET || method == GET_LINEARIZABLE || method == BATCH_GET || method == REPLICA_GET;
    }

    /** Returns true for the response of a conditional write whose condition failed. */
    static boolean isConflict(Object reply) {
        return reply instanceof Kv.PutIfResponse putIf && putIf.hasThere()
                || reply instanceof Kv.DeleteIfResponse deleteIf && deleteIf.hasThere();
    }

    /** Returns the errors of a batch response's entries, with an empty error for each success. */
    static Stream<Kv.Error> entryErrors(Object reply) {
        return switch (reply) {
            case Kv.BatchGetResponse gets -> gets.getResultsList().stream().map(Kv.GetResult::getError);
            case Kv.BatchPutResponse puts -> puts.getResultsList().stream().map(Kv.PutResult::getError);
            case Kv.Responses responses -> responses.getResponsesList().stream().map(Kv.Response::getError);
            case null, default -> Stream.empty();
        };
    }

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
        return MethodDescriptor.newBuilder(new ProtobufMarshaller<Q>(null), new ProtobufMarshaller<>(reply))
                .setFullMethodName("dynamo.v1.KeyValue/" + name)
                .setType(type)
                .build();
    }

    /** Avoids a dependency on grpc-protobuf and its transitive dependencies. Requests need no parser. */
    record ProtobufMarshaller<M extends MessageLite>(Parser<M> parser) implements MethodDescriptor.Marshaller<M> {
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
                        .withDescription("failed to parse the response")
                        .withCause(error)
                        .asRuntimeException();
            }
        }
    }
}
