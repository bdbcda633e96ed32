package coordinator

import (
	"testing"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// BenchmarkLeases grants empty batches to one worker over an in-memory connection. The worker
// reports all leases of a message in one reply.
func BenchmarkLeases(b *testing.B) { benchmarkLeases(b, Config{}) }

// BenchmarkLeasesWithLog is like BenchmarkLeases, but the coordinator also writes a log to a folder, with fsync.
func BenchmarkLeasesWithLog(b *testing.B) {
	s, err := store.OpenFolder(b.TempDir())
	if err != nil {
		b.Fatal(err)
	}
	benchmarkLeases(b, durableConfig(s, firstAddress))
}

func benchmarkLeases(b *testing.B, config Config) {
	w := newTestCoordinator(b, &fakeNetwork{}, config)
	defer w.close()
	f := w.attach("w", 1)
	job := w.submitReadOnce("")
	f.sendCredit(1)
	f.reportPlan(newPlan(int64(max(b.N, 1))))
	b.ResetTimer()
	f.sendCredit(4096)
	messages := 0
	for done := 0; done < b.N; messages++ {
		m, err := f.stream.Recv()
		if err != nil {
			b.Fatal(err)
		}
		if len(m.GetGrants()) == 0 {
			continue
		}
		done += len(m.GetGrants())
		f.send(emptyOutcomes(m.GetGrants()))
	}
	b.StopTimer()
	for range w.client.Watch(w.ctx, job.GetId()) {
		// Keep serving leases until the job ends.
		continue
	}
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "leases/s")
	b.ReportMetric(float64(b.N)/float64(max(messages, 1)), "leases/message")
}

// emptyOutcomes returns a request that reports the leases as done, and gives credit for the same number of new
// leases.
func emptyOutcomes(leases []*workpb.Lease) *workpb.SessionRequest {
	r := &workpb.SessionRequest{Credit: &workpb.Credit{Leases: uint32(len(leases))}}
	elapsed, counters := durationpb.New(1e3), &pb.Counters{RecordsIn: 1}
	for _, l := range leases {
		r.Outcomes = append(r.Outcomes, &workpb.Outcome{
			Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(),
			Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Elapsed: elapsed, Counters: counters,
		})
	}
	return r
}
