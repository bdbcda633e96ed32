package planner

import (
	"errors"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
)

// requireDrivers makes every stage of the finished plan require the drivers that the job uses.
func (p *planner) requireDrivers() {
	for _, name := range jobspec.RequiredDrivers(p.job.GetSpec(), p.plan, p.plan.GetStages()...) {
		for _, stage := range p.plan.GetStages() {
			requireProcessor(stage, protocol.DriverRequirement(name))
		}
	}
}

// asMissingDriver returns a processor.MissingDriver failure if planning has failed for lack of a driver, and otherwise nil.
func (p *planner) asMissingDriver(err error) *processor.Failure {
	if p.wasRefusedSQL {
		return processor.MissingDriver(drivers.DuckDB)
	}
	// A worker without the driver for buckets has no URL among its data roots. A table's log can still refer to one.
	denied, isDenied := errors.AsType[*dataroots.DeniedPathError](err)
	if isDenied && location.IsURL(denied.Path) && !drivers.Buckets.IsLinked() {
		return processor.MissingDriver(drivers.Buckets)
	}
	return nil
}
