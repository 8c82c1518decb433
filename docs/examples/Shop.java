import com.google.protobuf.ByteString;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.UUID;
import java.util.function.Function;
import rs.dynamo.v1.Attempt;
import rs.dynamo.v1.GetRequest;
import rs.dynamo.v1.GetResponse;
import rs.dynamo.v1.KeyValueGrpc;
import rs.dynamo.v1.PutRequest;

public class Shop {
  static final Map<String, ?> CONFIG = Map.of(
      "loadBalancingConfig", List.of(Map.of("round_robin", Map.of())),
      "methodConfig", List.of(Map.of(
          "name", List.of(Map.of("service", "dynamo.v1.KeyValue")), "timeout", "2s",
          "retryPolicy", Map.of("maxAttempts", 4.0, "initialBackoff", "0.05s", "maxBackoff", "0.5s",
              "backoffMultiplier", 2.0, "retryableStatusCodes", List.of("UNAVAILABLE")))));

  /** Replaces all siblings of a key with their merged value. */
  static String update(
      KeyValueGrpc.KeyValueBlockingStub store, ByteString key, Function<List<String>, String> merge) {
    GetResponse found;
    String value;
    do {
      found = store.get(GetRequest.newBuilder().setKey(key).setAbsentOk(true).build());
      value = merge.apply(found.getVersionsList().stream().map(one -> one.getValue().toStringUtf8()).toList());
      UUID id = UUID.randomUUID();
      ByteBuffer opId = ByteBuffer.allocate(16);
      opId.putLong(id.getMostSignificantBits()).putLong(id.getLeastSignificantBits()).flip();
      store.put(PutRequest.newBuilder().setKey(key).setValue(ByteString.copyFromUtf8(value))
          .setContext(found.getContext()).setOpId(ByteString.copyFrom(opId))
          .setAttempt(Attempt.newBuilder().setMayBeRetry(true)).build());
    } while (found.getLeftOut() > 0);
    return value;
  }

  public static void main(String[] arguments) {
    var channel = Grpc.newChannelBuilder("dns:///demo-nodes.shop.svc:7700", InsecureChannelCredentials.create())
        .defaultServiceConfig(CONFIG).build();
    System.out.println(update(KeyValueGrpc.newBlockingStub(channel), ByteString.copyFromUtf8("cart"), values -> {
      var all = new TreeSet<>(List.of("milk"));
      values.forEach(value -> all.addAll(List.of(value.split(","))));
      return String.join(",", all);
    }));
    channel.shutdownNow();
  }
}
