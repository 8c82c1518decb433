package rs.dynamo.kv;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.protobuf.ByteString;
import io.grpc.MethodDescriptor;
import java.util.function.Function;
import rs.dynamo.kv.internal.Kv;
import rs.dynamo.kv.internal.Kv.Response.ResponseCase;

/** A single-key request in the form for a {@code Serve} stream, and the rules that depend on its kind. */
record SingleKey<R>(ByteString key, Kv.Request request, ResponseCase responseCase, Function<Kv.Response, R> unwrap) {
    /** A larger request would delay the other requests of its stream. */
    private static final int STREAMED_BYTES_MAX = 32 << 10;

    /** Converts the request of a unary call. Returns null if the method is not a single-key request. */
    @SuppressWarnings("unchecked") // Each branch pairs a method with its own response type.
    static <Q, R> SingleKey<R> of(MethodDescriptor<Q, R> method, Q request) {
        var to = Kv.Request.newBuilder();
        SingleKey<?> converted = switch (request) {
            case Kv.GetRequest get -> read(get, method == Methods.GET ? to.setGet(get) : to.setGetLinearizable(get));
            case Kv.GetAndTouchRequest touch -> read(touch.getGet(), to.setGetAndTouch(touch));
            case Kv.PutRequest put -> put(put, to.setPut(put));
            case Kv.OverwriteRequest overwrite -> put(overwrite.getPut(), to.setOverwrite(overwrite));
            case Kv.PutIfRequest putIf ->
                new SingleKey<>(
                        putIf.getPut().getKey(),
                        to.setPutIf(putIf).build(),
                        ResponseCase.PUT_IF,
                        Kv.Response::getPutIf);
            case Kv.DeleteRequest delete ->
                new SingleKey<>(
                        delete.getKey(), to.setDelete(delete).build(), ResponseCase.DELETE, Kv.Response::getDelete);
            case Kv.DeleteIfRequest deleteIf ->
                new SingleKey<>(
                        deleteIf.getDelete().getKey(),
                        to.setDeleteIf(deleteIf).build(),
                        ResponseCase.DELETE_IF,
                        Kv.Response::getDeleteIf);
            case Kv.UpdateRequest update ->
                new SingleKey<>(
                        update.getKey(), to.setUpdate(update).build(), ResponseCase.UPDATE, Kv.Response::getUpdate);
            default -> null;
        };
        return (SingleKey<R>) converted;
    }

    private static SingleKey<Kv.GetResponse> read(Kv.GetRequest get, Kv.Request.Builder request) {
        return new SingleKey<>(get.getKey(), request.build(), ResponseCase.GET, Kv.Response::getGet);
    }

    private static SingleKey<Kv.PutResponse> put(Kv.PutRequest put, Kv.Request.Builder request) {
        return new SingleKey<>(put.getKey(), request.build(), ResponseCase.PUT, Kv.Response::getPut);
    }

    boolean isLarge() {
        return request.getSerializedSize() > STREAMED_BYTES_MAX;
    }

    boolean isWrite() {
        return !request.hasGet() && !request.hasGetLinearizable();
    }

    boolean canHedge() {
        return !request.hasUpdate() && !request.hasDelete();
    }

    /**
     * Returns true if a hedge takes the place of the first attempt. Without an {@code op_id}, a hedge that outlived its
     * call could change the TTL of a later value.
     */
    boolean isReplacedByHedge() {
        return request.hasGetAndTouch();
    }

    /** Returns true if the key's first primary coordinates the request, so that another node would only forward it. */
    boolean needsFirstPrimary() {
        return switch (request.getRequestCase()) {
            case PUT_IF, DELETE_IF, GET_LINEARIZABLE -> true;
            case GET_AND_TOUCH -> request.getGetAndTouch().getToleranceMs() == 0;
            default -> false;
        };
    }

    /** Returns the hedge of this request, which has been unanswered for {@code nanos} and may have been applied. */
    Kv.Request.Builder hedge(long nanos) {
        var hedge = request.toBuilder();
        Kv.Attempt.Builder attempt = switch (request.getRequestCase()) {
            case PUT -> hedge.getPutBuilder().getAttemptBuilder();
            case OVERWRITE -> hedge.getOverwriteBuilder().getPutBuilder().getAttemptBuilder();
            case PUT_IF -> hedge.getPutIfBuilder().getPutBuilder().getAttemptBuilder();
            case DELETE_IF -> hedge.getDeleteIfBuilder().getDeleteBuilder().getAttemptBuilder();
            default -> null;
        };
        if (attempt != null) {
            long earlierMs = Integer.toUnsignedLong(attempt.getRetryAgeMs());
            attempt.setRetryAgeMs(Methods.toPositiveUint32(earlierMs + NANOSECONDS.toMillis(nanos)));
        }
        return hedge;
    }
}
