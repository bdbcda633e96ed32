package rpc

import (
	"fmt"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file builds the errors for invalid requests, which name each invalid field by its path from the request.
//
// An error travels in gRPC's trailers, which the libraries for Java, C++ and Python limit to 8 KiB. If an error is larger,
// these clients report a transport error in its place. The trailers contain the message once in percent-encoding, which
// can triple its size, and the message and the violations again in base64. The following limits keep the sum below 8 KiB.
const (
	maxInvalidMessageBytes = 1_200
	maxFieldPathBytes      = 200 // a path can contain a map's key
	// violationOverheadBytes is the most that the encoding adds to a violation's two texts.
	violationOverheadBytes = 16
	maxViolationsBytes     = maxInvalidMessageBytes + maxFieldPathBytes + violationOverheadBytes
)

// InvalidFieldf returns the error for a request with one invalid field, such as "uploads[2].sha256".
func InvalidFieldf(field, format string, args ...any) *api.Error {
	v := newViolation(field, fmt.Sprintf(format, args...))
	return &api.Error{Code: api.Invalid, Message: v.Description, Violations: []api.FieldViolation{v}}
}

// InvalidFieldFromNote is like InvalidFieldf, for an error that consists of a note.
func InvalidFieldFromNote(field string, n *pb.Note) error {
	e := InvalidFieldf(field, "%s", n.GetText())
	e.Note = n
	return e
}

// ValidationError returns the error for a request whose field "spec" has faults, or nil if there are none. It lists as
// many faults as fit, and counts the others.
func ValidationError(faults jobspec.Faults) error {
	if len(faults) == 0 {
		return nil
	}

	var violations []api.FieldViolation
	var lines []string
	size := 0
	for i, fault := range faults {
		v := newViolation(strings.TrimSuffix("spec."+fault.Path, "."), fault.String())
		size += len(v.Field) + len(v.Description) + violationOverheadBytes
		if size > maxViolationsBytes {
			lines = append(lines, fmt.Sprintf("and %d more", len(faults)-i))
			break
		}
		violations = append(violations, v)
		lines = append(lines, v.Description)
	}
	return &api.Error{Code: api.Invalid, Message: strings.Join(lines, "\n"), Violations: violations}
}

func newViolation(field, description string) api.FieldViolation {
	return api.FieldViolation{
		Field:       protocol.Truncate(field, maxFieldPathBytes),
		Description: protocol.Truncate(description, maxInvalidMessageBytes),
	}
}

// RenameFields returns err with other paths in its violations. It is for a call that validates its request by building
// another request from it, whose fields the caller has never seen.
func RenameFields(err error, rename func(field string) string) error {
	e := api.AsError(err)
	if e == nil || len(e.Violations) == 0 {
		return err
	}

	renamed := *e
	renamed.Violations = nil
	for _, v := range e.Violations {
		renamed.Violations = append(renamed.Violations, newViolation(rename(v.Field), v.Description))
	}
	return &renamed
}
