package coordinator

import (
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/overflow"
	"github.com/millrace/millrace/internal/tests/must"
)

// update sends an UpdateJobRequest, which is given in protobuf's text format.
func (w *testCoordinator) update(id, text string) error {
	r := &pb.UpdateJobRequest{}
	must.OK(w, prototext.Unmarshal([]byte(text), r))
	r.Id = id
	_, err := w.client.Update(w.ctx, r)
	return err
}

func TestUpdateJob_RefusesInvalidChanges(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.submitKept("", withTokenProgram("token"), func(s *pb.JobSpec) { s.Limits = &pb.Limits{Concurrency: 2} }).GetId()
		for request, want := range map[string]string{
			`update_mask {paths: "limits.concurrency"} steps: "1"`: "is set for the whole job",

			``:                                             "is empty",
			`changes {batch {records: 5}}`:                 "part of the job's plan",
			`changes {retries: 5}`:                         "can't change while the job runs",
			`changes {stages {sql: "x"}}`:                  "can't change while the job runs",
			`update_mask {paths: "limits"}`:                "can't change while the job runs",
			`changes {priority: -5000}`:                    "priority",
			`changes {weight: nan}`:                        "weight",
			`changes {priority: -1} steps: "9"`:            "no step",
			`changes {batch {delay {seconds: -1}}}`:        "batch.delay",
			`changes {limits {rate {calls: 5}}}`:           "limits.rate",
			`changes {limits {batch_timeout {nanos: -1}}}`: "limits.batch_timeout",
		} {
			if err := w.update(id, request); api.CodeOf(err) != api.Invalid || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: got %v, want %q", request, err, want)
			}
		}

		stream := w.submitKept("", func(s *pb.JobSpec) {
			s.Source = &pb.Source{Stdin: true}
			s.Follow = &pb.Follow{}
		})
		w.wantError("an update of a stream", w.update(stream.GetId(), `changes {priority: -1}`), api.Conflict)
		_, err := w.client.Cancel(w.ctx, id, "")
		must.OK(w, err)
		w.wantError("an update of an ended job", w.update(id, `changes {priority: -1}`), api.Conflict)
	})
}

func TestUpdateJob_ConcurrentChangesReachNewLeasesAndRetries(t *testing.T) {
	for _, token := range []string{"token", strings.Repeat("x", wire.MaxInlineSpecBytes)} {
		objects := store.NewMemory()
		withCoordinator(t, Config{Store: objects}, func(w *testCoordinator) {
			f := w.attach("w1", 1)
			job := w.submitKept("", withTokenProgram(token), func(s *pb.JobSpec) { s.Limits = &pb.Limits{Concurrency: 7} })
			f.sendCredit(2)
			f.reportPlan(newPlan(3))
			running := f.nextGrant()

			var updates sync.WaitGroup
			for _, request := range []string{
				`changes {limits {batch_timeout {seconds: 60}}}`,
				`changes {priority: -3}`,
				`changes {weight: 2 name: "outside the mask"} update_mask {paths: ["weight", "limits.concurrency"]}`,
			} {
				updates.Go(func() { must.OK(w, w.update(job.GetId(), request)) })
			}
			updates.Wait()

			wantUpdatedLease := func() {
				t.Helper()
				f.sendCredit(1)
				lease := f.nextGrant()
				c, err := overflow.NewReader(objects).RestoreJobContext(w.ctx, f.contexts[lease.GetContextDigest()])
				must.OK(w, err)
				spec := c.GetSpec()
				hasChanges := spec.Priority == -3 && spec.GetWeight() == 2 && spec.Limits.Concurrency == 0 && spec.Name == job.GetName()
				if !hasChanges || lease.Range.From != running.Range.To || lease.Timeout.AsDuration() != time.Minute {
					t.Errorf("the lease is %v, and its job has priority %d, weight %v and limits %v", lease, spec.Priority, spec.GetWeight(), spec.Limits)
				}
			}
			f.completeLease(running, "x")
			wantUpdatedLease()

			changes := &pb.JobSpec{Limits: &pb.Limits{Deadline: durationpb.New(time.Hour)}}
			_, err := w.client.RetryWith(w.ctx, &pb.RetryJobRequest{Id: w.cancelJob(job), Changes: changes})
			must.OK(w, err)
			wantUpdatedLease()
		})
	}
}
