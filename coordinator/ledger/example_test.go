package ledger_test

import (
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This example follows a job that sums 300 records on two workers, and plays both the workers and the shell. For each
// event, the ledger returns facts for the shell to append to the log, and orders for it to send.
func Example() {
	l := ledger.New(ledger.DefaultConfig(), state.New(), 1 /* log */, 1 /* term */, 0 /* wall time */)
	var now, wakeAt model.Time
	held := map[model.WorkerID]*workpb.Lease{} // each worker's latest lease

	step := func(event ledger.Event) {
		decision := l.Step(now, 0 /* random seed */, event)
		printDecision(decision)
		wakeAt = decision.WakeAt
		for _, order := range decision.Orders {
			if grant, ok := order.(ledger.Grant); ok {
				held[grant.Worker] = grant.Lease
			}
		}
	}
	// The ledger has no clock, so the shell wakes it at the times that it asks for.
	at := func(seconds time.Duration, story string) {
		fmt.Printf("%ds: %s\n", seconds, story)
		until := model.Time(seconds * time.Second)
		for wakeAt > now && wakeAt <= until {
			now = wakeAt
			step(ledger.Ticked{})
		}
		now = until
	}
	// A worker reports the outcome of its lease, and then grants credit for another.
	report := func(worker model.WorkerID, o *workpb.Outcome) {
		lease := held[worker]
		o.Fence, o.Kind, o.Range = lease.Fence, lease.Kind, lease.Range
		o.Class = model.ClassDone
		step(ledger.OutcomesReported{Worker: worker, Session: 1, Outcomes: []*workpb.Outcome{o}})
		step(ledger.CreditGranted{Worker: worker, Session: 1, Leases: 1})
	}
	reportSum := func(worker model.WorkerID, sum byte) {
		output := &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_ARROW, BatchCount: 1, Records: 1, Bytes: 1, InlineData: []byte{sum}}
		report(worker, &workpb.Outcome{Output: output})
	}

	at(0, "Two workers attach, with one slot each.")
	for _, worker := range []model.WorkerID{"w1", "w2"} {
		step(ledger.WorkerAttached{Hello: workers.Hello{ID: worker, Session: 1, Slots: 1}})
		step(ledger.CreditGranted{Worker: worker, Session: 1, Leases: 1})
	}
	at(0, "A client submits a job. The ledger reads no input, so a worker must plan it.")
	step(ledger.JobSubmitted{Settings: &facts.JobSettings{}})

	at(1, "The plan has two stages: sum each 100 records, and then add up those sums.")
	report("w1", &workpb.Outcome{Plan: &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: 300}},
		Stages: []*workpb.StagePlan{
			{Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 100}},
			{Input: workpb.StageInput_STAGE_INPUT_COLLECT},
		},
	}})
	at(4, "w1 finishes its batch. The third batch is cut only now that a slot is free.")
	reportSum("w1", 20)
	at(7, "w1 finishes that batch too, and sends a heartbeat. w2 has lost its network.")
	reportSum("w1", 30)
	step(ledger.HeartbeatReceived{Worker: "w1", Session: 1})

	at(11, "Without heartbeats, w2's lease expires, and its batch is leased again.")
	at(14, "w1 finishes it. Stage 1 is complete, so the aggregation can start.")
	reportSum("w1", 10)
	at(15, "w2 is back, and reports the same batch. The duplicate doesn't count.")
	reportSum("w2", 10)
	at(16, "w1 has added up the three sums.")
	reportSum("w1", 60)

	// Output:
	// 0s: Two workers attach, with one slot each.
	//     fact  TermBegan
	//     fact  WorkerJoined
	//     order AcceptSession
	//     fact  WorkerJoined
	//     order AcceptSession
	// 0s: A client submits a job. The ledger reads no input, so a worker must plan it.
	//     fact  JobAdded
	//     order Grant to w1: the plan, attempt 1
	// 1s: The plan has two stages: sum each 100 records, and then add up those sums.
	//     fact  RangeDone: the plan
	//     order Grant to w2: records [0,100), attempt 1
	//     order AcknowledgeOutcome to w1
	//     order Grant to w1: records [100,200), attempt 1
	// 4s: w1 finishes its batch. The third batch is cut only now that a slot is free.
	//     fact  RangeDone: records [100,200)
	//     order AcknowledgeOutcome to w1
	//     order Grant to w1: records [200,300), attempt 1
	// 7s: w1 finishes that batch too, and sends a heartbeat. w2 has lost its network.
	//     fact  RangeDone: records [200,300)
	//     order AcknowledgeOutcome to w1
	//     order AcknowledgeHeartbeat
	// 11s: Without heartbeats, w2's lease expires, and its batch is leased again.
	//     order Grant to w1: records [0,100), attempt 2
	//     order Revoke from w2: the lease has run out
	// 14s: w1 finishes it. Stage 1 is complete, so the aggregation can start.
	//     fact  RangeDone: records [0,100)
	//     order AcknowledgeOutcome to w1
	//     order Grant to w1: the aggregation, attempt 1
	// 15s: w2 is back, and reports the same batch. The duplicate doesn't count.
	//     order AcknowledgeOutcome to w2: refused, because the batch is done
	// 16s: w1 has added up the three sums.
	//     fact  RangeDone: the aggregation
	//     order AcknowledgeOutcome to w1
	//     order DropStageOutputs
	//     order AnnounceJobEnded
}

// printDecision prints the facts and orders of a step, except for the notifications of watchers.
func printDecision(d ledger.Decision) {
	for _, fact := range d.Facts {
		if done, ok := fact.(*facts.RangeDone); ok {
			fmt.Println("    fact  RangeDone:", describeRange(done.Range))
		} else {
			fmt.Println("    fact ", fact.ProtoReflect().Descriptor().Name())
		}
	}

	for _, order := range slices.Concat(d.Orders, d.DeferredOrders) {
		text := strings.TrimPrefix(fmt.Sprintf("%T", order), "ledger.")
		switch o := order.(type) {
		case ledger.NotifyJobChanged, ledger.NotifyWorkerChanged:
			continue
		case ledger.Grant:
			text += fmt.Sprintf(" to %s: %s, attempt %d", o.Worker, describeRange(o.Lease.Range), o.Lease.Attempt)
		case ledger.Revoke:
			text += fmt.Sprintf(" from %s: %s", o.Worker, o.Reason)
		case ledger.AcknowledgeOutcome:
			text += " to " + string(o.Worker)
			if o.RefusalReason != "" {
				text += ": refused, because " + o.RefusalReason
			}
		}
		fmt.Println("    order", text)
	}
}

func describeRange(r *pb.Range) string {
	return []string{"the plan", fmt.Sprintf("records [%d,%d)", r.From, r.To), "the aggregation"}[r.Stage]
}
