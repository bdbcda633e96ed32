package rpc

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// This file builds the errors for invalid requests, which name each invalid field by its path from the request.

// maxListedFaults is the number of a spec's faults that an error describes.
const maxListedFaults = 20

// InvalidFieldf returns the error for a request with one invalid field, such as "uploads[2].sha256".
func InvalidFieldf(field, format string, args ...any) *api.Error {
	v := api.FieldViolation{Field: field, Description: fmt.Sprintf(format, args...)}
	return &api.Error{Code: api.Invalid, Message: v.Description, Violations: []api.FieldViolation{v}}
}

// InvalidFieldFromNote is like InvalidFieldf, for an error that consists of a note.
func InvalidFieldFromNote(field string, n *pb.Note) error {
	e := InvalidFieldf(field, "%s", n.GetText())
	e.Note = n
	return e
}

// ValidationError returns the error for a request whose field "spec" has faults, or nil if there are none. It lists the
// first faults, and counts the others.
func ValidationError(faults jobspec.Faults) error {
	if len(faults) == 0 {
		return nil
	}

	var violations []api.FieldViolation
	var lines []string
	for i, fault := range faults {
		if i == maxListedFaults {
			lines = append(lines, fmt.Sprintf("and %d more", len(faults)-i))
			break
		}
		v := api.FieldViolation{Field: cmp.Or(fault.RequestField, strings.TrimSuffix("spec."+fault.Path, ".")), Description: fault.String()}
		violations = append(violations, v)
		lines = append(lines, v.Description)
	}
	return &api.Error{Code: api.Invalid, Message: strings.Join(lines, "\n"), Violations: violations}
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
		renamed.Violations = append(renamed.Violations, api.FieldViolation{Field: rename(v.Field), Description: v.Description})
	}
	return &renamed
}
