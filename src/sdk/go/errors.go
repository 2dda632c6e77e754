package quipu

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "quipu/v1"
)

// The kinds of errors, each of which calls for different handling. Test for them with [errors.Is].
var (
	// ErrInvalidArgument means that an argument is invalid. The call had no effect.
	ErrInvalidArgument = errors.New("quipu: invalid argument")
	// ErrNotFound means that the topic, partition, group or offset does not exist.
	ErrNotFound = errors.New("quipu: not found")
	// ErrAlreadyExists means that a topic or group with this name exists.
	ErrAlreadyExists = errors.New("quipu: already exists")
	// ErrPermissionDenied means that the token is missing or invalid, or that its user lacks a
	// permission.
	ErrPermissionDenied = errors.New("quipu: permission denied")
	// ErrConflict means that the state of the cluster does not allow the call. The call had no
	// effect.
	ErrConflict = errors.New("quipu: conflict")
	// ErrConditionFailed means that the condition of an append does not hold, or that the node
	// cannot verify it. No record was stored. Reread the key before retrying.
	ErrConditionFailed = errors.New("quipu: condition failed")
	// ErrStalePosition means that the topic cannot continue a position: it was recreated, it has
	// lost records that the reader has seen, or records after the position were deleted. Discard
	// the state that was built from the position, and replay the topic.
	ErrStalePosition = errors.New("quipu: stale position")
	// ErrUnavailable means that the cluster could not serve the call in time. The call had no
	// effect.
	ErrUnavailable = errors.New("quipu: unavailable")
	// ErrOutcomeUnknown means that the cluster did not confirm a change in time. The change may or
	// may not have been applied.
	ErrOutcomeUnknown = errors.New("quipu: outcome unknown")
	// ErrNoReply means that the request was stored, but no service replied in time.
	ErrNoReply = errors.New("quipu: no reply")
	// ErrProcessingTimeout is the cause with which a worker cancels a handler that takes too long:
	// see [context.Cause].
	ErrProcessingTimeout = errors.New("quipu: processing timeout")
	// ErrClosed means that the client or the producer is closed.
	ErrClosed = errors.New("quipu: closed")
)

// Error is the type of the errors of this package.
type Error struct {
	// Kind is one of the values such as [ErrNotFound], or nil for an unexpected error.
	Kind error
	// Reason is the reason reported by the node, for example "UNKNOWN_TOPIC". The manual lists all
	// reasons. It is empty if the error does not come from a node.
	Reason string
	// Message is a human-readable description of the error.
	Message string

	cause error
}

// Error returns the message.
func (e *Error) Error() string { return "quipu: " + e.Message }

// Is reports whether the error is of the kind target.
func (e *Error) Is(target error) bool { return target == e.Kind }

// Unwrap returns the underlying context error or gRPC status.
func (e *Error) Unwrap() error { return e.cause }

// DeliveryError reports the records that [Producer.Flush] or [Producer.Close] could not deliver.
//
// It wraps [ErrOutcomeUnknown] if any of them may be stored, and otherwise the error of the first.
type DeliveryError struct {
	// Topic is the topic of the producer.
	Topic string
	// Failed has the records that have failed. A producer that continues to fail keeps only the
	// first 32 MiB of them until the next flush.
	Failed []FailedRecord
	// FailedCount is the number of records that have failed.
	FailedCount int
	// PendingCount is the number of records that the producer is still sending, because the context
	// of Flush has ended. Do not send those again.
	PendingCount int

	cause error
}

// FailedRecord is a record that a producer has given up. It may be stored only if Err is
// [ErrOutcomeUnknown].
type FailedRecord struct {
	Record Record
	Err    error
}

// Error returns the message.
func (e *DeliveryError) Error() string {
	return fmt.Sprintf("quipu: %d of the records for %s failed, and %d are pending: %s",
		e.FailedCount, e.Topic, e.PendingCount, describe(e.cause))
}

// Unwrap returns the error that stands for all records.
func (e *DeliveryError) Unwrap() error { return e.cause }

func newError(kind error, format string, arguments ...any) *Error {
	return &Error{Kind: kind, Message: fmt.Sprintf(format, arguments...)}
}

var kinds = map[codes.Code]error{
	codes.InvalidArgument:    ErrInvalidArgument,
	codes.NotFound:           ErrNotFound,
	codes.OutOfRange:         ErrNotFound,
	codes.AlreadyExists:      ErrAlreadyExists,
	codes.Unauthenticated:    ErrPermissionDenied,
	codes.PermissionDenied:   ErrPermissionDenied,
	codes.FailedPrecondition: ErrConflict,
	codes.Aborted:            ErrConflict,
	codes.Unavailable:        ErrUnavailable,
	codes.ResourceExhausted:  ErrUnavailable,
}

var reasonAndMessage = regexp.MustCompile(`(?s)^([A-Z][A-Z_]+): (.*)$`)

// fromStatus converts the error of a gRPC call to a node.
func fromStatus(err error, address string) *Error {
	found := status.Convert(err)
	if match := reasonAndMessage.FindStringSubmatch(found.Message()); match != nil {
		kind := kinds[found.Code()]
		switch match[1] {
		case "CONDITION_FAILED":
			kind = ErrConditionFailed
		case "STALE_POSITION":
			kind = ErrStalePosition
		case "OUTCOME_UNKNOWN", "PARTLY_STORED":
			kind = ErrOutcomeUnknown
		}
		return &Error{Kind: kind, Reason: match[1], Message: match[2], cause: err}
	}
	converted := &Error{
		Kind:    kinds[found.Code()],
		Message: address + ": " + found.Message(),
		cause:   err,
	}
	switch found.Code() {
	// The gRPC library reports a broken connection or an oversized response with these codes.
	case codes.Canceled, codes.DeadlineExceeded, codes.Internal, codes.ResourceExhausted,
		codes.Unavailable, codes.Unknown:
		if !isNotConnected(found.Message()) {
			converted.Kind = ErrOutcomeUnknown
		} else {
			converted.Kind = ErrUnavailable
			converted.Message = "cannot connect to " + converted.Message
		}
	}
	return converted
}

func isNotConnected(message string) bool {
	for _, sign := range []string{"Error while dialing", "handshake failed", "server preface"} {
		if strings.Contains(message, sign) {
			return true
		}
	}
	return false
}

// isNotStored reports whether the node has verified that no attempt has stored the records.
func isNotStored(err error) bool {
	for _, detail := range status.Convert(err).Details() {
		if detail, ok := detail.(*pb.ErrorDetail); ok {
			return detail.IsNotStored
		}
	}
	return false
}

// isTemporary reports whether the same call can succeed later.
func isTemporary(err error) bool {
	return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOutcomeUnknown)
}

// isLoginRefused reports whether a token or a client certificate is unknown, revoked or expired.
func isLoginRefused(err error) bool { return reasonOf(err) == "INVALID_TOKEN" }

func reasonOf(err error) string {
	var found *Error
	if errors.As(err, &found) {
		return found.Reason
	}
	return ""
}

// describe returns the message of an error, without the name of this package.
func describe(err error) string {
	return strings.TrimPrefix(err.Error(), "quipu: ")
}
