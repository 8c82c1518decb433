package kv

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
)

// What an operation can end with. Use [errors.Is] with these, and [errors.As] with [*Error] for more.
var (
	// ErrConflict: something else is there, and nothing was written. [Error.There] says what.
	ErrConflict = errors.New("something else is there")
	// ErrInvalid: it can never succeed as it is.
	ErrInvalid = errors.New("invalid")
	// ErrUnavailable: no node could do it in time.
	ErrUnavailable = errors.New("unavailable")
	// ErrDenied: the nodes do not allow it.
	ErrDenied = errors.New("denied")
)

// Outcome says what became of a write that failed.
type Outcome string

// The worst that may have become of a write in all its attempts.
const (
	// NotApplied: no node has it.
	NotApplied Outcome = "not_applied"
	// Unknown: it may have been applied. [Again] retries it under the same operation ID.
	Unknown Outcome = "unknown"
	// Partial: some nodes may have it, so that one read may see it and the next miss it.
	Partial Outcome = "partial"
)

func (o Outcome) worst(other Outcome) Outcome {
	rank := map[Outcome]int{NotApplied: 1, Unknown: 2, Partial: 3}
	if rank[other] > rank[o] {
		return other
	}
	return o
}

// Error is what all operations fail with.
type Error struct {
	// Kind is one of ErrConflict, ErrInvalid, ErrUnavailable and ErrDenied.
	Kind error
	// Operation is its name, such as "put".
	Operation string
	Bucket    string
	Key       string
	// Reason is the node's word for programs, such as QUORUM_NOT_MET. Empty if no node gave one.
	Reason string
	// Message is for people.
	Message string
	// Node is the address of the node that the reason is from.
	Node string
	// Attempts is how many requests were sent.
	Attempts int
	// Outcome is empty for reads.
	Outcome Outcome
	// There is what a conflict has found.
	There Found

	cause error
	id    []byte
}

func (e *Error) Error() string {
	var text strings.Builder
	fmt.Fprintf(&text, "dynamo: %s", e.Operation)
	if e.Key != "" {
		fmt.Fprintf(&text, " %q", e.Key)
	}
	if e.Bucket != "" {
		fmt.Fprintf(&text, " in bucket %q", e.Bucket)
	}
	fmt.Fprintf(&text, ": %s", e.Kind)
	if e.Message != "" {
		fmt.Fprintf(&text, ": %s", e.Message)
	}
	var more []string
	if e.Reason != "" {
		more = append(more, e.Reason)
	}
	if e.Node != "" {
		more = append(more, "node "+e.Node)
	}
	if e.Attempts > 1 {
		more = append(more, fmt.Sprintf("%d attempts", e.Attempts))
	}
	switch e.Outcome {
	case Unknown:
		more = append(more, "it may have been applied")
	case Partial:
		more = append(more, "some nodes may have applied it")
	}
	if more != nil {
		fmt.Fprintf(&text, " (%s)", strings.Join(more, ", "))
	}
	return text.String()
}

// Unwrap gives the kind, and [context.Canceled] or [context.DeadlineExceeded] if the caller's context has ended.
func (e *Error) Unwrap() []error {
	if e.cause == nil {
		return []error{e.Kind}
	}
	return []error{e.Kind, e.cause}
}

// One attempt that failed.
type failure struct {
	code    codes.Code
	reason  string
	message string
	outcome Outcome
}

// Whether another node, or the same one later, may do better.
func (f *failure) again() bool {
	switch f.code {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Aborted:
		return true
	case codes.Unknown, codes.Internal:
		return f.reason == ""
	}
	return f.reason == overloaded || f.reason == "DISK_FULL"
}

// Whether it tells nothing but that the node does not answer.
func (f *failure) silent() bool { return f.reason == "" && f.again() }

func (f *failure) kind() error {
	switch f.code {
	case codes.PermissionDenied, codes.Unauthenticated:
		return ErrDenied
	case codes.InvalidArgument, codes.FailedPrecondition, codes.OutOfRange, codes.Unimplemented:
		return ErrInvalid
	case codes.ResourceExhausted:
		if f.reason == tooManySiblings || f.reason == valueTooLarge {
			return ErrInvalid
		}
	}
	return ErrUnavailable
}

// What became of a write, where the node does not say it.
func (f *failure) guess() Outcome {
	switch f.code {
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.Unauthenticated,
		codes.FailedPrecondition, codes.OutOfRange, codes.ResourceExhausted, codes.Unimplemented:
		return NotApplied
	}
	return Unknown
}

// Reasons that mean something to the client.
const (
	overloaded      = "OVERLOADED"
	tooManySiblings = "TOO_MANY_SIBLINGS"
	valueTooLarge   = "VALUE_TOO_LARGE"
	watchTooLarge   = "WATCH_TOO_LARGE"
)
