package api

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Code classifies an error by what the caller can do next.
type Code int

// The error codes.
const (
	// OK is the code of a nil error. It never appears in an Error.
	OK Code = iota
	// Internal means a bug or a broken disk. Report it.
	Internal
	// Invalid means that the request is wrong. Fix it.
	Invalid
	// NotFound means that the job is unknown or has been removed.
	NotFound
	// Conflict means that the job's state doesn't allow the request, such as a second read of
	// a result. Check the job before you retry.
	Conflict
	// Stale means that newer work has replaced the caller's work, for example because its lease was reassigned or
	// its job was restarted. Discard the old work. From [Producer.Append], it means that another process has
	// appended under the same name.
	Stale
	// Full means that a limit has been reached. If Error.RetryAfter is set, the limit clears up by itself, and the client
	// has already repeated the call for as long as it was allowed to. Otherwise, the message says how to make room.
	Full
	// NotLeader means that the coordinator is a standby. Send the request to the address in Error.Leader.
	NotLeader
	// Unavailable means that the coordinator can't be reached. Retry.
	Unavailable
	// Failed means that the job failed. Error.Failure has the cause.
	Failed
	// Cancelled means that the job or the call was cancelled.
	Cancelled
	// Timeout means that the call's deadline passed.
	Timeout
	// Forbidden means that the caller's certificate doesn't permit the request. The error message names the
	// required role; use a certificate that has this role.
	Forbidden
)

// codeInfos maps each Code to its name on the wire and to a standard gRPC code. Clients that don't use this
// package see the gRPC code.
var codeInfos = [...]struct {
	name string
	grpc codes.Code
}{
	OK:          {"OK", codes.Unknown}, // an Error whose code was left out is still an error
	Internal:    {"INTERNAL", codes.Internal},
	Invalid:     {"INVALID", codes.InvalidArgument},
	NotFound:    {"NOT_FOUND", codes.NotFound},
	Conflict:    {"CONFLICT", codes.FailedPrecondition},
	Stale:       {"STALE", codes.Aborted},
	Full:        {"FULL", codes.ResourceExhausted},
	NotLeader:   {"NOT_LEADER", codes.Unavailable},
	Unavailable: {"UNAVAILABLE", codes.Unavailable},
	Failed:      {"FAILED", codes.Aborted},
	Cancelled:   {"CANCELLED", codes.Canceled},
	Timeout:     {"TIMEOUT", codes.DeadlineExceeded},
	Forbidden:   {"FORBIDDEN", codes.PermissionDenied},
}

// String returns the code's name on the wire.
func (c Code) String() string {
	if c < 0 || int(c) >= len(codeInfos) {
		return fmt.Sprintf("Code(%d)", int(c))
	}
	return codeInfos[c].name
}

// Error is the only error type that crosses process boundaries. Code, Message, Leader,
// RetryAfter, Failure, Note and Violations are preserved through gRPC, although a large error is shortened.
type Error struct {
	// Code says what to do next.
	Code Code
	// Message says what went wrong, where, and what to do, in a sentence.
	Message string
	// Leader is the leader's address, if Code is NotLeader and the leader is known.
	Leader string
	// RetryAfter is the shortest pause before the call is repeated, if Code is Full and the coordinator is only busy.
	// Otherwise it is 0. It corresponds to google.rpc.RetryInfo.
	RetryAfter time.Duration
	// Failure is the cause of a job's failure, if Code is Failed.
	Failure *pb.Failure
	// Note says why the request was refused and how to fix it. It may be nil.
	Note *pb.Note
	// Violations lists the request's invalid fields, if Code is Invalid. It is empty if the request is wrong as a whole,
	// for example because it is too large, or if the client found the error before it sent the request.
	Violations []FieldViolation
	// Answered is true if a coordinator sent the error, and false if it arose locally or in
	// the transport. It is also true if Upload gave up although the coordinator answers other calls.
	Answered bool

	cause error // the context's error, if the call was cancelled or timed out
}

// FieldViolation describes one invalid field of a request. It corresponds to an entry of google.rpc.BadRequest.
type FieldViolation struct {
	// Field is the path from the request message to the field, such as "spec.stages[0].command" or "uploads[2].sha256".
	Field string
	// Description says what is wrong with the field, and how to correct it.
	Description string
}

// errorf returns an error with a code and a formatted message.
func errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// Error returns the message.
func (e *Error) Error() string { return e.Message }

// Unwrap returns context.Canceled or context.DeadlineExceeded if the call has ended for that reason, and otherwise
// nil.
func (e *Error) Unwrap() error { return e.cause }

// contextErrorByCode maps the codes that a context can cause to the context's error.
var contextErrorByCode = map[Code]error{Cancelled: context.Canceled, Timeout: context.DeadlineExceeded}

// errorDomain identifies Millrace's ErrorInfo among the details of a status.
const errorDomain = "millrace"

// GRPCStatus encodes the error as a gRPC status. gRPC calls it when a service returns an
// *Error. If necessary, it shortens the message and the details, so that the status fits into 4 KiB of trailers.
func (e *Error) GRPCStatus() *status.Status {
	for maxPartBytes := maxStatusBytes; ; maxPartBytes = maxPartBytes * 3 / 4 {
		s := e.shortened(maxPartBytes).encodeStatus()
		if statusWireBytes(s) <= maxStatusBytes || maxPartBytes == 0 {
			return s
		}
	}
}

func (e *Error) encodeStatus() *status.Status {
	info := &errdetails.ErrorInfo{Reason: e.Code.String(), Domain: errorDomain}
	if e.Leader != "" {
		info.Metadata = map[string]string{"leader": e.Leader}
	}

	details := []protoadapt.MessageV1{protoadapt.MessageV1Of(info)}
	if e.RetryAfter > 0 {
		details = append(details, protoadapt.MessageV1Of(&errdetails.RetryInfo{RetryDelay: durationpb.New(e.RetryAfter)}))
	}
	if e.Failure != nil {
		details = append(details, protoadapt.MessageV1Of(e.Failure))
	}
	if e.Note != nil {
		details = append(details, protoadapt.MessageV1Of(e.Note))
	}
	if len(e.Violations) > 0 {
		bad := &errdetails.BadRequest{}
		for _, v := range e.Violations {
			violation := &errdetails.BadRequest_FieldViolation{Field: v.Field, Description: v.Description}
			bad.FieldViolations = append(bad.FieldViolations, violation)
		}
		details = append(details, protoadapt.MessageV1Of(bad))
	}

	bare := status.New(e.Code.grpcCode(), e.Message)
	detailed, err := bare.WithDetails(details...)
	if err != nil {
		return bare
	}
	return detailed
}

func (c Code) grpcCode() codes.Code {
	if c < 0 || int(c) >= len(codeInfos) {
		return codes.Internal
	}
	return codeInfos[c].grpc
}

// AsError converts err to an *Error. It unwraps a wrapped *Error and decodes a gRPC status. A
// context's error becomes Cancelled or Timeout, and any other error becomes Internal. It
// returns nil for nil.
func AsError(err error) *Error {
	if err == nil {
		return nil
	}
	if e, ok := errors.AsType[*Error](err); ok {
		return e
	}
	if s, ok := status.FromError(err); ok {
		return errorFromStatus(s)
	}
	code := codeFromContextError(err)
	return &Error{Code: code, Message: err.Error(), cause: contextErrorByCode[code]}
}

func codeFromContextError(err error) Code {
	switch {
	case errors.Is(err, context.Canceled):
		return Cancelled
	case errors.Is(err, context.DeadlineExceeded):
		return Timeout
	}
	return Internal
}

// CodeOf returns AsError(err).Code, or OK for nil.
func CodeOf(err error) Code {
	if err == nil {
		return OK
	}
	return AsError(err).Code
}

// These phrases appear in gRPC's errors if the server has sent a TLS alert, and if the TLS handshake has failed.
const (
	tlsAlertMarker        = "remote error: tls: "
	failedHandshakeMarker = "handshake failed"
)

// isCertificateRefusal reports whether an error says that a coordinator has refused the client's certificate, so that a
// retry doesn't help. In TLS 1.3, that alert follows the client's handshake, which has authenticated the coordinator. An
// alert during the handshake may come from any server at the address.
func isCertificateRefusal(message string) bool {
	return strings.Contains(message, tlsAlertMarker) && !strings.Contains(message, failedHandshakeMarker)
}

// brokenCallPrefixes are the beginnings of gRPC's messages for a call that ended without a status, for example because
// a reverse proxy lost the coordinator or found the call idle. gRPC gives these errors various codes, but they mean the
// same as a broken connection. Other clients simply retry every error without an ErrorInfo. This client must recognize
// them, because it reopens streams without a deadline, and would repeat a permanent error forever, such as an oversized
// message.
var brokenCallPrefixes = []string{
	"stream terminated by RST_STREAM",
	"server closed the stream without sending trailers",
	"unexpected EOF",
	"unexpected HTTP status code received from server: 5",
	"unexpected HTTP status code received from server: 408",
}

// envoyTimeoutMessages are the messages with which Envoy ends a call that has exceeded its idle timeout or its route's
// timeout. Depending on Envoy's version, their code is UNAVAILABLE, UNKNOWN or DEADLINE_EXCEEDED.
var envoyTimeoutMessages = []string{"stream timeout", "upstream request timeout"}

// isBrokenCall reports whether a status stands for a call that broke on its way. A server also resets a stream whose
// deadline has passed, which is not an outage.
func isBrokenCall(s *status.Status) bool {
	if slices.Contains(envoyTimeoutMessages, s.Message()) {
		return true
	}
	hasPrefix := func(prefix string) bool { return strings.HasPrefix(s.Message(), prefix) }
	return s.Code() != codes.DeadlineExceeded && slices.ContainsFunc(brokenCallPrefixes, hasPrefix)
}

// errorFromStatus is the inverse of GRPCStatus. It first derives a code from the gRPC status alone, because errors from
// the transport have no details. If a coordinator sent the error, its details then override that code.
func errorFromStatus(s *status.Status) *Error {
	e := &Error{Code: codeFromGRPC(s.Code()), Message: s.Message()}
	if isBrokenCall(s) {
		e.Code = Unavailable
	}
	if e.Code == Unavailable && isCertificateRefusal(e.Message) {
		e.Code = Forbidden
		e.Message = "the coordinator refuses this certificate: its name is banned, or it has expired, " +
			"or another authority signed it; the coordinator's log says which"
	}

	for _, detail := range s.Details() {
		switch d := detail.(type) {
		case *errdetails.ErrorInfo:
			e.applyErrorInfo(d)
		case *errdetails.RetryInfo:
			e.RetryAfter = d.GetRetryDelay().AsDuration()
		case *pb.Failure:
			e.Failure = d
		case *pb.Note:
			e.Note = d
		case *errdetails.BadRequest:
			for _, v := range d.GetFieldViolations() {
				e.Violations = append(e.Violations, FieldViolation{Field: v.GetField(), Description: v.GetDescription()})
			}
		}
	}

	if !e.Answered {
		e.cause = contextErrorByCode[e.Code]
	}
	return e
}

// applyErrorInfo copies the code and the leader's address from info, unless another service attached it.
func (e *Error) applyErrorInfo(info *errdetails.ErrorInfo) {
	if info.GetDomain() != errorDomain {
		return
	}
	for code, known := range codeInfos {
		if known.name == info.GetReason() {
			e.Code = Code(code)
		}
	}
	e.Leader = info.GetMetadata()["leader"]
	e.Answered = true
}

// codeFromGRPC maps a gRPC code to a Code. It is used for a status without Millrace's error details, such as a
// status from gRPC itself or from another server. If several Codes have this gRPC code, it returns the first.
func codeFromGRPC(c codes.Code) Code {
	switch c {
	case codes.OutOfRange, codes.Unimplemented:
		return Invalid
	case codes.AlreadyExists:
		return Conflict
	case codes.Unauthenticated:
		return Forbidden
	case codes.Unavailable: // only the error details can identify a standby
		return Unavailable
	case codes.Unknown:
		return Internal
	}
	for code, info := range codeInfos {
		if info.grpc == c {
			return Code(code)
		}
	}
	return Internal
}
