package kv

import (
	"cmp"
	"errors"
	"fmt"
)

// redactedError wraps an error whose text can contain a key.
type redactedError struct {
	text  string
	cause error
}

func (e *redactedError) Error() string { return e.text }
func (e *redactedError) Unwrap() error { return e.cause }

// errorForTrace returns the error to record in the span of an operation that returned err. See [TraceFunc].
func errorForTrace(err error) error {
	if err == nil {
		return nil
	}
	failed, ok := errors.AsType[*Error](err)
	switch {
	case !ok:
		// The error comes from the caller's function.
		return &redactedError{fmt.Sprintf("%T", err), err}
	case failed.Kind == ErrConflict && failed.Current.Absent():
		return nil
	case failed.Kind == ErrConflict:
		return &redactedError{"CONFLICT", err}
	}
	return &redactedError{cmp.Or(failed.Reason, fmt.Sprint(failed.Kind)), err}
}
