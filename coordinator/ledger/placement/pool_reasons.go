package placement

import (
	"fmt"
	"strings"

	"github.com/dustin/go-humanize/english"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// A pool is a control loop that starts workers on demand. If no attached worker can run a batch, the user needs to know
// whether waiting for a pool will help. This file words the answer.

// longBatchAdvice is the advice for a job whose workers end before its batches finish.
const longBatchAdvice = "give workers more time, or make batches smaller (--batch)"

// PoolStateReason describes what a pool is doing, such as starting workers. It is for a pool whose workers would be
// able to run a waiting batch.
func PoolStateReason(p *pb.Pool) Reason {
	var state string
	switch {
	case p.Pending > 0:
		state = "has " + english.Plural(int(p.Pending), "worker", "workers") + " pending"
	case p.Reason != "":
		state = "starts no worker now"
	case p.Attached >= p.Max:
		state = "is at its limit of " + english.Plural(int(p.Max), "worker", "workers") + " (--max)"
	default:
		state = "starts workers as they are needed"
	}

	if p.Reason != "" {
		state += ": " + strings.TrimSuffix(p.Reason, ".")
	}
	return Reason{Kind: PoolStatus, Detail: fmt.Sprintf("pool `%s` %s", p.Name, state)}
}

// PoolIneligibleReason explains why a pool's new workers would be unable to run a batch. The argument r is the reason
// for a single such worker.
func PoolIneligibleReason(name string, r Reason) Reason {
	_, text := r.singularAndPlural()
	if r.Kind == AllocationEndsTooSoon {
		text = fmt.Sprintf("end too soon for a batch of %v or more, even new ones: %s", RoundForDisplay(r.TimeLeft), longBatchAdvice)
	}
	return Reason{Kind: PoolStatus, Detail: fmt.Sprintf("the workers of pool `%s` %s", name, text)}
}

// LostAttempts counts the attempts of a job that were lost because their workers left.
type LostAttempts struct {
	Count          int
	LongestRunTime model.Duration
}

// String returns a note for the job's user.
func (lost LostAttempts) String() string {
	return fmt.Sprintf("%s lost to workers that left, after running for up to %v; if that continues, %s",
		english.Plural(lost.Count, "attempt was", "attempts were"), RoundForDisplay(lost.LongestRunTime), longBatchAdvice)
}
