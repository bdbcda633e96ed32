package processor

import (
	"errors"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// MissingDriver returns the failure of a worker that lacks a driver. The job then waits for a worker that has it.
func MissingDriver(name drivers.Name) *Failure {
	failure := Ineligible("the job needs the driver `%s`, which this worker lacks: %s", name, protocol.DriverAdvice(name))
	failure.MissingProcessor = protocol.DriverRequirement(name)
	return failure
}

// AsMissingDriver converts a drivers.MissingError to a MissingDriver failure. It returns nil for other errors.
func AsMissingDriver(err error) *Failure {
	if missing, ok := errors.AsType[drivers.MissingError](err); ok {
		return MissingDriver(missing.Driver)
	}
	return nil
}
