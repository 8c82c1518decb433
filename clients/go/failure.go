package kv

import (
	"errors"
	"io"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"dynamo.rs/kv/internal/pb"
)

// Error reasons that the client acts on.
const (
	diskFull        = "DISK_FULL"
	foreignCluster  = "FOREIGN_CLUSTER"
	olderRelease    = "OLDER_RELEASE"
	overloaded      = "OVERLOADED"
	replyFull       = "REPLY_FULL"
	tooManySiblings = "TOO_MANY_SIBLINGS"
	valueTooLarge   = "VALUE_TOO_LARGE"
	watchTooLarge   = "WATCH_TOO_LARGE"
)

// nodeTooOld starts the error message for a node that lacks a call or a response field.
const nodeTooOld = "the node is too old for this client and must be upgraded: "

// failure is the error of one attempt, or of one entry of a batch.
type failure struct {
	code    codes.Code
	reason  string
	message string
	outcome Outcome
	// The entry's key. Empty if the whole request failed.
	key string
	// Other entries of the same batch attempt succeeded.
	hasProgress bool
	// A member rejected the credentials of a stream. An endpoint may accept the current ones.
	needsEndpoint bool
}

func (f *failure) Error() string { return f.message }

// failureOf converts a gRPC error. If the attempt was never connected to a node, it cannot have been applied.
func failureOf(err error, trailer metadata.MD, wasConnected bool) *failure {
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	rpcStatus := status.Convert(err)
	failed := &failure{code: rpcStatus.Code(), message: rpcStatus.Message(), reason: firstValue(trailer, "dynamo-reason")}
	if failed.code == codes.Unimplemented {
		failed.reason = olderRelease
		failed.message = nodeTooOld + "it does not implement the call, or the address is not a node's client port"
	}
	switch outcome := firstValue(trailer, "dynamo-outcome"); {
	case outcome == "applied" || outcome == "partial":
		failed.outcome = Partial
	case outcome == "unknown":
		failed.outcome = Unknown
	case outcome == "not_applied" || !wasConnected:
		failed.outcome = NotApplied
	default:
		failed.outcome = failed.inferOutcome()
	}
	return failed
}

// entryFailure converts the error of one entry of a batch, or of one request on a stream.
func entryFailure(key string, err *pb.Error) *failure {
	failed := &failure{code: codes.Code(err.GetCode()), reason: err.GetReason(), message: err.GetMessage(), key: key}
	switch err.GetOutcome().GetState() {
	case pb.WriteOutcome_STATE_APPLIED, pb.WriteOutcome_STATE_PARTIAL:
		failed.outcome = Partial
	case pb.WriteOutcome_STATE_UNKNOWN:
		failed.outcome = Unknown
	case pb.WriteOutcome_STATE_NOT_APPLIED:
		failed.outcome = NotApplied
	default:
		failed.outcome = failed.inferOutcome()
	}
	return failed
}

func firstValue(trailer metadata.MD, name string) string {
	if values := trailer.Get(name); len(values) > 0 {
		return values[0]
	}
	return ""
}

// isRetryable reports whether the request may succeed on another node, or later on the same node.
func (f *failure) isRetryable() bool {
	switch f.code {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Aborted:
		return true
	case codes.Unknown, codes.Internal:
		return f.reason == ""
	}
	return f.reason == overloaded || f.reason == diskFull || f.reason == foreignCluster || f.needsEndpoint
}

// isUnresponsive reports whether the failure is a timeout or a transport error, as opposed to a node's rejection.
func (f *failure) isUnresponsive() bool { return f.reason == "" && f.isRetryable() }

func (f *failure) kind() error {
	switch f.code {
	case codes.PermissionDenied, codes.Unauthenticated:
		return ErrDenied
	case codes.InvalidArgument, codes.FailedPrecondition, codes.OutOfRange, codes.Unimplemented:
		if f.reason != foreignCluster {
			return ErrInvalid
		}
	case codes.ResourceExhausted:
		if f.reason == tooManySiblings || f.reason == valueTooLarge {
			return ErrInvalid
		}
	}
	return ErrUnavailable
}

// inferOutcome derives a write's outcome from the status code, for nodes that did not report an outcome.
func (f *failure) inferOutcome() Outcome {
	switch f.code {
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.Unauthenticated,
		codes.FailedPrecondition, codes.OutOfRange, codes.ResourceExhausted, codes.Unimplemented:
		return NotApplied
	}
	return Unknown
}
