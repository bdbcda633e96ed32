package sim

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// exchangeCost counts the leases of one exchange.
type exchangeCost struct {
	producers, merges, consumers int
	shuffleBlocks                int // the total number of outputs that the leases list
	mergedBytes                  int64
	peakHeapBytes                uint64 // the peak size of the live heap
}

// measureExchangeCost simulates a job that passes the given number of bytes through one exchange. It uses the default
// settings, and one slot for each worker.
func measureExchangeCost(t *testing.T, bytes int64, slots int) (cost exchangeCost) {
	const bytesPerSecond = 100e6
	c := &largeFleet{t: t, now: 1, ledger: ledger.New(ledger.DefaultConfig(), state.New(), 1, 1, 1)}
	for i := range slots {
		id := model.WorkerID(fmt.Sprint("w", i))
		c.stepLedger(ledger.WorkerAttached{Hello: workers.Hello{ID: id, Session: 1, Incarnation: 1, Slots: 1}})
		c.stepLedger(ledger.CreditGranted{Worker: id, Session: 1, Leases: 1})
	}

	c.stepLedger(ledger.JobSubmitted{Settings: &facts.JobSettings{}})
	for n := 0; !c.hasJobEnded; n++ {
		g := c.outstandingGrants[0]
		c.outstandingGrants[0], c.outstandingGrants = ledger.Grant{}, c.outstandingGrants[1:]
		x, size := g.Lease, int64(0)
		o := &workpb.Outcome{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: model.ClassDone}
		switch cost.shuffleBlocks += len(x.Inputs); {
		case x.Kind == model.KindPlan:
			o.Plan = exchangePlan(bytes)
		case x.Kind == model.KindMerge:
			size = totalOutputBytes(x.Inputs)
			cost.merges, cost.mergedBytes = cost.merges+1, cost.mergedBytes+size
		case x.Range.Stage == 1:
			cost.producers, size = cost.producers+1, x.Range.To-x.Range.From
		case totalOutputBytes(x.Inputs) != bytes:
			t.Fatalf("a consumer's outputs have %d bytes, want %d", totalOutputBytes(x.Inputs), bytes)
		default:
			cost.consumers++
		}

		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_KEYED, Bytes: size, BatchCount: 1, Object: jobdata.OutputName(x.Range, x.Fence)}
		o.Elapsed = durationpb.New(time.Duration(float64(size) / bytesPerSecond * float64(time.Second)))
		c.stepLedger(ledger.OutcomesReported{Worker: g.Worker, Session: 1, Outcomes: []*workpb.Outcome{o}})
		c.stepLedger(ledger.CreditGranted{Worker: g.Worker, Session: 1, Leases: 1})
		if n%2000 == 0 {
			var m runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&m)
			cost.peakHeapBytes = max(cost.peakHeapBytes, m.HeapAlloc)
		}
	}
	t.Logf("%d bytes on %d slots: %+v", bytes, slots, cost)
	return cost
}

func exchangePlan(bytes int64) *workpb.Plan {
	read := &workpb.StageRead{Stages: []uint32{1}, Mode: workpb.ReadMode_READ_MODE_HASH}
	return &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_BYTES, Extent: bytes, SizeBytes: bytes}},
		Stages: []*workpb.StagePlan{
			{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_KEYED},
			{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: 1 << 14, Reads: []*workpb.StageRead{read}},
		},
	}
}

func totalOutputBytes(outputs []*workpb.Output) (sum int64) {
	for _, o := range outputs {
		sum += o.Bytes
	}
	return sum
}

func TestShuffle_TerabyteHasBoundedBlockCount(t *testing.T) {
	longtest.Skip(t)
	for _, bytes := range []int64{1e12, 1 << 40} {
		cost := measureExchangeCost(t, bytes, 1000)
		if cost.shuffleBlocks > 2e6 || cost.peakHeapBytes > 100e6 || cost.mergedBytes > bytes {
			t.Error("want at most 2 million pieces, 100 MB of live memory, and one merge of each byte")
		}
		if cost.consumers < 1000 {
			t.Error("want a consumer for each slot")
		}
	}
}

func TestShuffle_BlockCountScalesWithBytes(t *testing.T) {
	for _, bytes := range []int64{5e6, 50e6, 1e9, 10e9} {
		for _, slots := range []int{2, 300} {
			if cost := measureExchangeCost(t, bytes, slots); bytes/int64(cost.shuffleBlocks) < 100e3 || cost.merges > 0 || cost.consumers < 2 {
				t.Error("want pieces of at least 100 KB without a merge, and at least two consumers")
			}
		}
	}
}
