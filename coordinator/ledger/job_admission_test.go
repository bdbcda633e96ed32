package ledger

import (
	"reflect"
	"testing"

	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Admission never recounts the jobs, so the totals must follow every change to a job at once.
func TestJobMemoryUsage_EqualsFreshCount(t *testing.T) {
	c := newBacklog(nil, backlogMixes["users"], 10)
	check := func(after string) {
		t.Helper()
		want := newJobMemoryUsage()
		for _, job := range c.state.Jobs {
			want.recountJob(c.state, job.ID)
		}
		if !reflect.DeepEqual(c.jobMemory, want) {
			t.Fatalf("after %s, the usage is %+v, want %+v", after, c.jobMemory, want)
		}
	}
	check("planning")
	if c.jobMemory.totalPlanBytes == 0 {
		t.Error("the plans are not counted")
	}

	c.step(JobSubmitted{Settings: &facts.JobSettings{User: "reader", AwaitsReader: true}, Spec: make([]byte, 100)})
	check("a submission")
	c.finishOldestLease()
	check("a job's end")
	c.step(JobCancelled{Job: 3})
	check("a cancellation")
	c.step(JobRetried{Job: 3})
	check("a retry")
	c.Ledger = New(c.cfg, c.state, 1, 2, c.now)
	check("a failover")

	for id := c.state.LastJobID; id > 0; id-- {
		c.step(JobCancelled{Job: id})
		c.step(JobRemoved{Job: id})
		check("a removal")
	}
	if !reflect.DeepEqual(c.jobMemory, newJobMemoryUsage()) {
		t.Errorf("without jobs, the usage is %+v", c.jobMemory)
	}
}
