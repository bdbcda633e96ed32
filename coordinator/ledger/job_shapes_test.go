package ledger_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func (c *simCluster) submitShapedJob(shape string) {
	c.step(ledger.JobSubmitted{Settings: &facts.JobSettings{}, Shape: jobspec.Shape(shape)})
}

// finishOldestGrant reports the success of a lease, and returns its kind. A planning lease returns the given plan.
func (c *simCluster) finishOldestGrant(plan *workpb.Plan) model.LeaseKind {
	g := c.pendingGrants[0]
	c.pendingGrants = c.pendingGrants[1:]
	outcome := &workpb.Outcome{Fence: g.Lease.Fence, Kind: g.Lease.Kind, Range: g.Lease.Range, Class: model.ClassDone, Plan: plan}
	c.step(ledger.OutcomesReported{Worker: g.Worker, Session: 1, Outcomes: []*workpb.Outcome{outcome}})
	c.step(ledger.CreditGranted{Worker: g.Worker, Session: 1, Leases: 1})
	return g.Lease.Kind
}

func oneRecordPlan() *workpb.Plan {
	return makePlan(parseCommand([]string{"plan", "fragments=1r", "stages=one"}))
}

func TestShapeCache_IsBounded(t *testing.T) {
	c := newSimCluster(1, 0)
	isPlannedByWorker := func(shape string, planBytes int) (isPlanned bool) {
		plan := oneRecordPlan()
		plan.Stages[0].Reason = strings.Repeat("x", planBytes)
		c.submitShapedJob(shape)
		for len(c.pendingGrants) > 0 {
			isPlanned = c.finishOldestGrant(plan) == model.KindPlan || isPlanned
		}
		return isPlanned
	}

	// The cache has 16 MiB, so it holds 15 plans of 1 MiB.
	for i := range 15 {
		isPlannedByWorker(fmt.Sprint(i), 1<<20)
	}
	if isPlannedByWorker("0", 1<<20) {
		t.Error("the oldest plan was dropped before the cache was full")
	}
	isPlannedByWorker("15", 1<<20)
	if isPlannedByWorker("15", 1<<20) || !isPlannedByWorker("0", 1<<20) {
		t.Error("a full cache must keep the new plan, and drop the oldest")
	}

	isPlannedByWorker("huge", 16<<20)
	if !isPlannedByWorker("huge", 0) {
		t.Error("a plan that is larger than the cache was kept")
	}
}

// Reusing a plan takes no slot, so a worker that can plan the queued jobs but not run them could plan all in one step.
func TestShapeCache_LimitsReusesInOneStep(t *testing.T) {
	const jobs = 1_000
	c := newSimCluster(1, 0)
	for range jobs {
		c.submitShapedJob("needs a GPU")
	}
	plan := oneRecordPlan()
	plan.Stages[0].Steps = []*workpb.Step{{Needs: &workpb.Needs{Labels: gpuLabels}}}
	countPlanned := func() (n int) {
		for _, job := range c.ledger.State().Jobs {
			if job.Plan != nil {
				n++
			}
		}
		return n
	}

	leases := 0
	for before := 0; len(c.pendingGrants) > 0; leases++ {
		c.finishOldestGrant(plan)
		after := countPlanned()
		if after-before > jobs/4 {
			t.Fatalf("one outcome has planned %d of %d jobs", after-before, jobs)
		}
		before = after
	}
	if planned := countPlanned(); planned != jobs || leases > jobs/50 {
		t.Errorf("%d of %d jobs were planned, with %d leases; want all, with few leases", planned, jobs, leases)
	}
}
