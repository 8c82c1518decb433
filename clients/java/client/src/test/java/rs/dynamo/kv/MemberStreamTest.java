package rs.dynamo.kv;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static rs.dynamo.kv.Eventually.TIMEOUT;
import static rs.dynamo.kv.Eventually.until;

import com.google.protobuf.ByteString;
import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;
import rs.dynamo.kv.internal.Kv;

/** Tests of multiplexing, which the conformance vectors cannot reach with one call at a time. */
class MemberStreamTest implements MemberStream.Owner, MemberStream.Receiver {
    private final List<Kv.Requests> messages = new CopyOnWriteArrayList<>();

    @Test
    void waitingRequestsShareMessagesOfLimitedSize() throws IOException {
        Server node = startNode();
        var loop = EventLoops.next();
        var builder =
                NettyChannelBuilder.forAddress(node.getListenSockets().get(0)).usePlaintext();
        var stream = new MemberStream(EventLoops.bind(builder, loop).build(), "", loop, this);
        var put = Kv.PutRequest.newBuilder().setValue(ByteString.copyFrom(new byte[20_000]));
        var timing = new MemberStream.Timing(System.nanoTime(), TIMEOUT.toNanos(), false);
        try {
            loop.execute(() -> {
                stream.start(new Metadata());
                for (int i = 0; i < 7; i++) {
                    stream.send(Kv.Request.newBuilder().setPut(put), timing, Long.MAX_VALUE, this);
                }
            });
            until(() -> messages.size() >= 3);
            assertEquals(
                    List.of(3, 3, 1),
                    messages.stream().map(Kv.Requests::getRequestsCount).toList());
        } finally {
            node.shutdownNow();
        }
    }

    private Server startNode() throws IOException {
        var method = Methods.SERVE.toBuilder()
                .setRequestMarshaller(new Methods.ProtobufMarshaller<>(Kv.Requests.parser()))
                .build();
        var service = ServerServiceDefinition.builder("dynamo.v1.KeyValue").addMethod(method, (call, headers) -> {
            call.request(Integer.MAX_VALUE);
            return new ServerCall.Listener<>() {
                @Override
                public void onMessage(Kv.Requests message) {
                    messages.add(message);
                }
            };
        });
        return NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
                .addService(service.build())
                .build()
                .start();
    }

    @Override
    public void onConnected(MemberStream stream) {}

    @Override
    public void onRejected(MemberStream stream) {}

    @Override
    public void onSilent(MemberStream stream, long since) {}

    @Override
    public void onEnded(MemberStream stream) {}

    @Override
    public void onResponse(Kv.Response response) {}

    @Override
    public void onFailure(Failure failure) {}
}
