package kv

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// The kinds of error. Test for them with [errors.Is], and use [errors.As] with [*Error] for the details.
var (
	// ErrConflict means that a conditional write found another state and wrote nothing. See [Error.Current].
	ErrConflict = errors.New("conflict")
	// ErrInvalid means that the request cannot succeed unless it is changed.
	ErrInvalid = errors.New("invalid")
	// ErrUnavailable means that no node could serve the request in time.
	ErrUnavailable = errors.New("unavailable")
	// ErrDenied means that authentication or authorization failed.
	ErrDenied = errors.New("denied")
)

// Outcome describes whether a failed write took effect.
type Outcome string

// The outcomes. An error has the worst outcome of all its attempts.
const (
	// NotApplied means that no node stored the write.
	NotApplied Outcome = "not_applied"
	// Unknown means that the write may have been applied. [Again] retries it under the same operation ID.
	Unknown Outcome = "unknown"
	// Partial means that some nodes may have stored the write, so one read may return it and the next may not.
	Partial Outcome = "partial"
)

func (o Outcome) worst(other Outcome) Outcome {
	order := []Outcome{NotApplied, Unknown, Partial}
	if slices.Index(order, other) > slices.Index(order, o) {
		return other
	}
	return o
}

// Error is the error type of all operations.
type Error struct {
	// Kind is one of ErrConflict, ErrInvalid, ErrUnavailable and ErrDenied.
	Kind error
	// Operation is the operation's name, such as "put".
	Operation string
	Bucket    string
	Key       string
	// Reason is the node's machine-readable reason, such as QUORUM_NOT_MET. It is empty if no node sent one.
	Reason string
	// Message is the human-readable description.
	Message string
	// Node is the address of the node that the failure came from.
	Node string
	// Attempts is the number of attempts of the last request.
	Attempts int
	// Outcome is empty for reads.
	Outcome Outcome
	// Current is the key's state, after a conflict.
	Current Found
	// There is the released name of Current, and has the same value.
	There Found

	cause error
	id    *writeID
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
	var details []string
	if e.Reason != "" {
		details = append(details, e.Reason)
	}
	if e.Node != "" {
		details = append(details, "node "+e.Node)
	}
	if e.Attempts > 1 {
		details = append(details, fmt.Sprintf("%d attempts", e.Attempts))
	}
	switch e.Outcome {
	case Unknown:
		details = append(details, "it may have been applied")
	case Partial:
		details = append(details, "some nodes may have applied it")
	}
	if details != nil {
		fmt.Fprintf(&text, " (%s)", strings.Join(details, ", "))
	}
	return text.String()
}

// Unwrap returns the kind, and [context.Canceled] or [context.DeadlineExceeded] if the caller's context has ended.
func (e *Error) Unwrap() []error {
	if e.cause == nil {
		return []error{e.Kind}
	}
	return []error{e.Kind, e.cause}
}
