package processor

import (
	"errors"
	"syscall"

	pb "github.com/millrace/millrace/api/millracev1"
)

// AsIOFailure returns the failure for an I/O error on input, as from a failing disk or a stale mount, and nil for any
// other error. Such a failure counts against the host, and never makes a record bad.
func AsIOFailure(err error) *Failure {
	if !errors.Is(err, syscall.EIO) && !errors.Is(err, syscall.ESTALE) {
		return nil
	}
	return Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", err)
}
