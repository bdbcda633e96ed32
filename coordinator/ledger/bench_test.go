package ledger_test

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// BenchmarkBatch measures the time that the ledger spends on one batch, from one grant to the next.
func BenchmarkBatch(b *testing.B) {
	for _, size := range []int{1, 100, 10_000} {
		b.Run(fmt.Sprintf("workers=%d", size), func(b *testing.B) { benchmarkBatch(b, size, 1) })
	}
	b.Run("stages=900", func(b *testing.B) { benchmarkBatch(b, 100, 900) })
}

// benchmarkBatch runs the last stage of a plan. The other stages are empty.
func benchmarkBatch(b *testing.B, size, stages int) {
	l := ledger.New(ledger.DefaultConfig(), state.New(), 1, 1, 0)
	at, granted := model.Time(0), []ledger.Grant{}
	step := func(e ledger.Event) {
		at += 1000
		for _, o := range l.Step(at, uint64(at), e).Orders {
			if g, ok := o.(ledger.Grant); ok {
				granted = append(granted, g)
			}
		}
	}
	for i := range size {
		id := model.WorkerID(fmt.Sprint("w", i))
		step(ledger.WorkerAttached{Hello: workers.Hello{ID: id, Session: 1, Slots: 4}})
		step(ledger.CreditGranted{Worker: id, Session: 1, Leases: 8, MaxPrefetchDuration: 1e9})
	}
	step(ledger.JobSubmitted{Settings: &facts.JobSettings{}})
	fragment := &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: 1 << 40}
	report := func(g ledger.Grant) {
		o := &workpb.Outcome{Fence: g.Lease.Fence, Kind: g.Lease.Kind, Range: g.Lease.Range, Class: model.ClassDone, Elapsed: durationpb.New(1000)}
		if g.Lease.Kind == model.KindPlan {
			o.Plan = &workpb.Plan{Fragments: []*workpb.Fragment{fragment}, Stages: slices.Repeat([]*workpb.StagePlan{{Scan: &workpb.Scan{}}}, stages)}
			o.Plan.Stages[stages-1] = &workpb.StagePlan{Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 10}}
		} else {
			o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, BatchCount: 1, Bytes: 10, InlineData: []byte("0123456789")}
		}
		step(ledger.OutcomesReported{Worker: g.Worker, Session: 1, Outcomes: []*workpb.Outcome{o}})
		step(ledger.CreditGranted{Worker: g.Worker, Session: 1, Leases: 1, MaxPrefetchDuration: 1e9})
	}
	b.ResetTimer()
	b.ReportAllocs()
	for i := 0; i < b.N; i++ {
		if len(granted) == 0 {
			b.Fatal("no lease was granted")
		}
		g := granted[0]
		granted = granted[1:]
		report(g)
	}
}
