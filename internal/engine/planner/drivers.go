package planner

import (
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// requireDrivers makes every stage of the finished plan require the drivers that the job uses.
func (p *planner) requireDrivers() {
	for _, name := range jobspec.RequiredDrivers(p.job.GetSpec(), p.plan) {
		for _, stage := range p.plan.GetStages() {
			requireProcessor(stage, protocol.DriverRequirement(name))
		}
	}
}
