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
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// exchangeCost counts the leases of one exchange.
type exchangeCost struct {
	producers, merges, consumers int
	pieces                       int // the total number of outputs that the leases list
	merged                       int64
	heapBytes                    uint64 // the peak size of the live heap
}

// exchange simulates a job that passes the given number of bytes through one exchange. It uses the default
// settings, and one slot for each worker.
func exchange(t *testing.T, bytes int64, slots int) (cost exchangeCost) {
	const bytesPerSecond = 100e6
	c := &largeFleet{t: t, now: 1, ledger: ledger.New(ledger.DefaultConfig(), state.New(), 1, 1, 1)}
	for i := range slots {
		id := model.WorkerID(fmt.Sprint("w", i))
		c.step(ledger.WorkerAttached{Hello: workers.Hello{ID: id, Session: 1, Incarnation: 1, Slots: 1}})
		c.step(ledger.CreditGranted{Worker: id, Session: 1, Leases: 1})
	}
	c.step(ledger.JobSubmitted{Settings: &facts.JobSettings{}})
	for n := 0; !c.over; n++ {
		g := c.granted[0]
		c.granted[0], c.granted = ledger.Grant{}, c.granted[1:]
		x, size := g.Lease, int64(0)
		o := &workpb.Outcome{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: model.ClassDone}
		switch cost.pieces += len(x.Inputs); {
		case x.Kind == model.KindPlan:
			o.Plan = exchangePlan(bytes)
		case x.Kind == model.KindMerge:
			size = bytesOf(x.Inputs)
			cost.merges, cost.merged = cost.merges+1, cost.merged+size
		case x.Range.Stage == 1:
			cost.producers, size = cost.producers+1, x.Range.To-x.Range.From
		case bytesOf(x.Inputs) != bytes:
			t.Fatalf("a consumer's outputs have %d bytes, want %d", bytesOf(x.Inputs), bytes)
		default:
			cost.consumers++
		}
		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_KEYED, Bytes: size, BatchCount: 1, Object: output.Name(x.Range, x.Fence)}
		o.Elapsed = durationpb.New(time.Duration(float64(size) / bytesPerSecond * float64(time.Second)))
		c.step(ledger.OutcomesReported{Worker: g.Worker, Session: 1, Outcomes: []*workpb.Outcome{o}})
		c.step(ledger.CreditGranted{Worker: g.Worker, Session: 1, Leases: 1})
		if n%2000 == 0 {
			var m runtime.MemStats
			runtime.GC()
			runtime.ReadMemStats(&m)
			cost.heapBytes = max(cost.heapBytes, m.HeapAlloc)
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

func bytesOf(outputs []*workpb.Output) (sum int64) {
	for _, o := range outputs {
		sum += o.Bytes
	}
	return sum
}

func TestATerabyteHasFewPieces(t *testing.T) {
	longtest.Skip(t)
	for _, bytes := range []int64{1e12, 1 << 40} {
		cost := exchange(t, bytes, 1000)
		if cost.pieces > 2e6 || cost.heapBytes > 100e6 || cost.merged > bytes {
			t.Error("want at most 2 million pieces, 100 MB of live memory, and one merge of each byte")
		}
		if cost.consumers < 1000 {
			t.Error("want a consumer for each slot")
		}
	}
}

func TestPiecesFollowTheBytes(t *testing.T) {
	for _, bytes := range []int64{5e6, 50e6, 1e9, 10e9} {
		for _, slots := range []int{2, 300} {
			if cost := exchange(t, bytes, slots); bytes/int64(cost.pieces) < 100e3 || cost.merges > 0 || cost.consumers < 2 {
				t.Error("want pieces of at least 100 KB without a merge, and at least two consumers")
			}
		}
	}
}
