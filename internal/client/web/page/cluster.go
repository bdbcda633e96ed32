package page

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// CountWorkers returns the number of workers that match the search and are in a state, which is given by its short
// name. The empty name counts all states.
func (c Cluster) CountWorkers(state string) (n int) {
	for _, count := range c.Workers.GetStateCounts() {
		if state == "" || jobspec.EnumShortName(count.GetState()) == state {
			n += int(count.GetCount())
		}
	}
	return n
}

// Totals returns the totals with which a large fleet's page begins. It returns "" for a small fleet, and for a search,
// whose counts don't describe the whole cluster.
func (c Cluster) Totals() string {
	if c.Filter.Search != "" || c.CountWorkers("") <= view.MaxSmallFleet {
		return ""
	}
	return view.FormatWorkerTotals(c.Workers.GetStateCounts())
}

// IsCompact reports whether so many workers match that each gets a small tile instead of a card.
func (c Cluster) IsCompact() bool { return c.Workers.GetMatching() > view.MaxSmallFleet }

// TroubledWorkerCounts returns the number of workers in each state other than ready.
func (h Home) TroubledWorkerCounts() []*pb.WorkerStateCount {
	isReady := func(c *pb.WorkerStateCount) bool { return c.GetState() == pb.WorkerState_WORKER_STATE_READY }
	return slices.DeleteFunc(slices.Clone(h.WorkerCounts), isReady)
}
