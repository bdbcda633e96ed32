package coordinator

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/overflow"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// loadFullContext returns a lease's job context, after loading its large fields from the store. It checks that the
// message that the worker has received was small.
func (f *fakeWorker) loadFullContext(l *workpb.Lease) *workpb.JobContext {
	f.Helper()
	sent := f.contexts[l.GetContextDigest()]
	if size := proto.Size(sent); size > 1<<10 {
		f.Errorf("the context has %d bytes", size)
	}
	c, err := overflow.NewReader(f.store).RestoreJobContext(f.ctx, sent)
	must.OK(f, err)
	return c
}

// largeSpec returns a spec whose file names take 2 MB.
func largeSpec() *pb.JobSpec {
	return newSpec(func(s *pb.JobSpec) {
		s.Source = &pb.Source{}
		for i := range 2_000 {
			s.Source.Files = append(s.Source.Files, fmt.Sprintf("/in/%01000d", i))
		}
	})
}

// offloadLargeFields must read the fields of a large context. The fields of a pre-encoded context can't be read,
// so a large context must never be pre-encoded.
func TestOversizedMessage_JobContextIsNotPreEncoded(t *testing.T) {
	for _, limit := range []int{maxPreEncodedContextBytes, overflow.MaxInlineBytes} {
		// Try a range of sizes below the limit, because the digest and other fields add to the size.
		for size := limit - 200; size <= limit; size += 20 {
			job := &state.Job{Settings: &facts.JobSettings{}, EncodedSpec: model.MustMarshal(&pb.JobSpec{Name: strings.Repeat("n", size)})}
			c := (&jobEntry{id: 1, name: "j"}).cachedStageContext(0, job, nil)
			if proto.Size(c) > overflow.MaxInlineBytes && c.GetSpec() == nil {
				t.Fatalf("a context of %d bytes is encoded: keep maxPreEncodedContextBytes well below overflow.MaxInlineBytes", proto.Size(c))
			}
		}
	}
}

func TestOversizedMessage_SpecGoesToStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		job, err := w.client.Submit(w.ctx, largeSpec(), "k")
		if must.OK(w, err); job.GetUploading() || job.GetName() != "test" {
			t.Errorf("the job is %v", job)
		}
		for o := range s.List(w.ctx, "log/", "") {
			if o.Size > 4<<10 {
				t.Errorf("%s has %d bytes", o.Name, o.Size)
			}
		}
		w.close()

		w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer w.close()
		again, err := w.client.Submit(w.ctx, largeSpec(), "k")
		if must.OK(w, err); again.GetId() != job.GetId() {
			t.Errorf("the repeated submission got job %s, want %s", again.GetId(), job.GetId())
		}
		other := largeSpec()
		other.Source.Files[1_000] = "/other"
		_, err = w.client.Submit(w.ctx, other, "k")
		w.wantError("another job with the same key", err, api.Invalid)

		f := w.attachWithCredit()
		p := newPlan(1)
		// Make the plan large, so that the next stage's context goes into the store too.
		p.Notes = []*pb.Note{{Text: strings.Repeat("n", overflow.MaxInlineBytes)}}
		f.reportPlan(p)
		l := f.nextGrant()
		if c := f.loadFullContext(l); !proto.Equal(c.GetSpec(), largeSpec()) || !slices.Equal(note.Texts(c.GetPlan().GetNotes()), note.Texts(p.GetNotes())) || c.GetStage().GetName() != "cat" {
			t.Error("the worker's context differs from the job")
		}
		f.completeLease(l, "x")
		batch, err := rpc.GetBatch(w.ctx, w.client, &workpb.GetBatchRequest{Id: job.GetId(), Range: &pb.Range{To: 1}})
		if must.OK(w, err); !proto.Equal(batch.GetContext().GetSpec(), largeSpec()) {
			t.Error("the spec for a replay differs from the job")
		}
		must.OK(w, w.client.Remove(w.ctx, job.GetId()))
		time.Sleep(time.Second)
		if left := w.listJobObjects(); len(left) > 0 {
			t.Errorf("objects of the removed job remain: %v", left)
		}
	})
}

func TestOversizedMessage_ResubmissionRecoversFromStoreFailure(t *testing.T) {
	s := storetest.NewFaultyStore(store.NewMemory(), 1, storetest.FaultRates{FailedCall: 1})
	withCoordinator(t, Config{Store: s}, func(w *testCoordinator) {
		_, err := w.client.Submit(w.ctx, largeSpec(), "k")
		w.wantError("a submission", err, api.Unavailable)
		if jobs, err := w.client.List(w.ctx, 0); err != nil || len(jobs) != 1 || !jobs[0].GetUploading() {
			t.Fatalf("got the jobs %v, %v, want one that is uploading", jobs, err)
		}
		s.SetRates(storetest.FaultRates{})
		_, err = w.client.Submit(w.ctx, largeSpec(), "k")
		must.OK(w, err)
		f := w.attachWithCredit()
		if l := f.nextGrant(); l.GetRange().GetJob() != 1 || !proto.Equal(f.loadFullContext(l).GetSpec(), largeSpec()) {
			t.Errorf("the lease %v is not for the submitted job", l)
		}
	})
}

func TestOversizedMessage_UploadListGoesToStore(t *testing.T) {
	files := writeUploadFiles(t, "first", "second")
	files = append(files, slices.Repeat(files[2:], 2_000)...)
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job, err := w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))
		must.OK(w, err)
		w.wantError("a start without all files", w.client.Upload(w.ctx, job.GetId(), files[:1], nil), api.Conflict)
		must.OK(w, w.client.Upload(w.ctx, job.GetId(), files, nil))
		f := w.attachWithCredit()
		if got := f.loadFullContext(f.nextGrant()).GetUploads(); !slices.EqualFunc(got, files, func(a, b *pb.Upload) bool { return proto.Equal(a, b) }) {
			t.Errorf("the worker gets %d uploads, which differ from the %d submitted", len(got), len(files))
		}
	})
}

// The inputs of a large lease go into the store. While the store is failing, they stay in the lease.
func TestOversizedMessage_LeaseInputsGoToStore(t *testing.T) {
	const batches = 12
	content := func(i int64) string { return strings.Repeat(fmt.Sprint(i%10), 50<<10) }
	for name, stored := range map[string]bool{"working": true, "failing": false} {
		s := storetest.NewFaultyStore(store.NewMemory(), 1, storetest.FaultRates{})
		withCoordinator(t, Config{Store: s}, func(w *testCoordinator) {
			f := w.attachWithCredit()
			if name == "failing" {
				s.SetRates(storetest.FaultRates{FailedCall: 1})
			}
			w.submitReadOnce("")
			p := newPlan(batches)
			p.Stages = append(p.Stages, &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT})
			f.reportPlan(p)
			var want, got []byte
			for _, l := range f.nextGrants(batches) {
				f.completeLease(l, content(l.GetRange().GetFrom()))
				want = append(want, encodeFrames(content(l.GetRange().GetFrom()))...)
			}
			sent := f.nextGrant()
			l, err := overflow.NewReader(s).RestoreLease(w.ctx, sent)
			must.OK(w, err)
			for _, input := range l.GetInputs() {
				got = append(got, input.GetInlineData()...)
			}
			if size := proto.Size(sent); !slices.Equal(got, want) || size < 1<<10 != stored {
				t.Errorf("%s: a lease of %d bytes has %d bytes of input, want %d", name, size, len(got), len(want))
			}
		})
	}
}
