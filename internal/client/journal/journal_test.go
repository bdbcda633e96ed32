package journal

import (
	"context"
	"errors"
	"iter"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

func openTestStore(t *testing.T) *Store {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	s, err := Open(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

// createJournal creates a journal, which stays locked.
func createJournal(t *testing.T, s *Store, state pb.JobState, h *journalpb.Header) *Journal {
	h.Job, h.WorkDir = &pb.Job{Id: NewRunID(), State: state, Retriable: h.HasBatches}, "/"
	r, err := s.Create(t.Context(), h)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(r.Unlock)
	return r
}

// pruneResult describes what pruning has left of a journal.
type pruneResult string

const (
	withBatches pruneResult = "the journal with its finished batches"
	journalOnly pruneResult = "the journal without batches"
	keyOnly     pruneResult = "only the key"
	nothing     pruneResult = "nothing"
)

func inspectPruneResult(ctx context.Context, s *Store, r *Journal) pruneResult {
	_, keyErr := s.FindByKey(ctx, r.Key)
	switch found, err := s.Find(ctx, r.jobID()); {
	case err == nil && found.HasBatches && found.Job.Retriable:
		return withBatches
	case err == nil:
		return journalOnly
	case !errors.Is(keyErr, ErrNotFound):
		return keyOnly
	default:
		return nothing
	}
}

// Pruning removes a journal in stages as it ages, and removes the oldest data early if the store exceeds its budget.
// Every case starts with the journals of one running job, which must never be pruned, and of five failed jobs.
func TestRetention_PrunesByAgeAndBudget(t *testing.T) {
	const journalBytes, plenty = 100, 1000
	ample := diskBudget{bytesWithBatches: plenty, bytesWithoutBatches: plenty}
	// The failed jobs, from oldest to newest. Only the first two have finished batches.
	type failedJobs struct{ older, newer, keyed, temporaryKey, keptOneDay pruneResult }
	for _, c := range []struct {
		name   string
		ages   []time.Duration // the journals' age at each pruning
		budget diskBudget
		want   failedJobs
	}{
		{
			name: "new journals stay", ages: []time.Duration{0}, budget: ample,
			want: failedJobs{older: withBatches, newer: withBatches, keyed: journalOnly, temporaryKey: journalOnly, keptOneDay: journalOnly},
		},
		{
			name: "a journal with its own retention period expires first", ages: []time.Duration{6 * day}, budget: ample,
			want: failedJobs{older: withBatches, newer: withBatches, keyed: journalOnly, temporaryKey: journalOnly, keptOneDay: nothing},
		},
		{
			name: "batches expire after 7 days", ages: []time.Duration{8 * day}, budget: ample,
			want: failedJobs{older: journalOnly, newer: journalOnly, keyed: journalOnly, temporaryKey: journalOnly, keptOneDay: nothing},
		},
		{
			// Reducing a journal to its key resets its age, so the second age counts from the first pruning.
			name: "journals expire after 30 days but a key outlives its journal", ages: []time.Duration{31 * day, 29 * day}, budget: ample,
			want: failedJobs{older: nothing, newer: nothing, keyed: keyOnly, temporaryKey: nothing, keptOneDay: nothing},
		},
		{
			name: "a key expires 30 days after its journal", ages: []time.Duration{31 * day, 31 * day}, budget: ample,
			want: failedJobs{older: nothing, newer: nothing, keyed: nothing, temporaryKey: nothing, keptOneDay: nothing},
		},
		{
			name: "only the newest batches stay when their budget is used up", ages: []time.Duration{0},
			budget: diskBudget{bytesWithBatches: journalBytes / 2, bytesWithoutBatches: plenty},
			want:   failedJobs{older: journalOnly, newer: withBatches, keyed: journalOnly, temporaryKey: journalOnly, keptOneDay: journalOnly},
		},
		{
			name: "only the newest journal without batches stays when their budget is used up", ages: []time.Duration{0},
			budget: diskBudget{bytesWithBatches: plenty, bytesWithoutBatches: journalBytes},
			want:   failedJobs{older: withBatches, newer: withBatches, keyed: keyOnly, temporaryKey: nothing, keptOneDay: journalOnly},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := openTestStore(t)
			addFailed := func(h *journalpb.Header) *Journal {
				h.SizeBytes = journalBytes
				r := createJournal(t, s, pb.JobState_JOB_STATE_FAILED, h)
				r.Unlock()
				return r
			}
			jobs := []struct {
				name    string
				journal *Journal
				want    pruneResult
			}{
				{"the running job", createJournal(t, s, pb.JobState_JOB_STATE_RUNNING, &journalpb.Header{HasBatches: true}), withBatches},
				{"the older job with batches", addFailed(&journalpb.Header{HasBatches: true}), c.want.older},
				{"the newer job with batches", addFailed(&journalpb.Header{HasBatches: true}), c.want.newer},
				{"the job with a key", addFailed(&journalpb.Header{Key: "k"}), c.want.keyed},
				{"the job with a temporary key", addFailed(&journalpb.Header{Key: "t", TemporaryKey: true}), c.want.temporaryKey},
				{"the job that is kept for one day", addFailed(&journalpb.Header{Keep: durationpb.New(day)}), c.want.keptOneDay},
			}
			for _, age := range c.ages {
				s.prune(t.Context(), time.Now().Add(age), c.budget)
			}
			for _, job := range jobs {
				if got := inspectPruneResult(t.Context(), s, job.journal); got != job.want {
					t.Errorf("%s: pruning left %s, want %s", job.name, got, job.want)
				}
			}
		})
	}
}

func TestRetention_KilledRunCountsFromLastLogWrite(t *testing.T) {
	s, ctx := openTestStore(t), t.Context()
	r := createJournal(t, s, pb.JobState_JOB_STATE_RUNNING, &journalpb.Header{HasBatches: true, Keep: durationpb.New(time.Hour)})
	r.Updated.Seconds -= int64(day.Seconds())
	err := errors.Join(r.writeHeader(ctx), r.CoordinatorStore().Create(ctx, "log/1", strings.NewReader("")))
	r.Unlock()
	if _, missing := s.Find(ctx, r.jobID()); err != nil || missing != nil {
		t.Error(err, missing)
	}
}

// hookedStore is a store that calls a function after each deletion, and before each listing.
type hookedStore struct {
	store.Store
	onAccess func(name string)
}

func (w hookedStore) Delete(ctx context.Context, name string) error {
	defer w.onAccess(name)
	return w.Store.Delete(ctx, name)
}

func (w hookedStore) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	w.onAccess(prefix)
	return w.Store.List(ctx, prefix, after)
}

// A process can be killed between any two changes, so a journal must always have a header. A store can have any
// number of journals, so a run must not list all headers.
func TestIndex_RunKeepsHeaderAndListsNoOthers(t *testing.T) {
	s, ctx := openTestStore(t), t.Context()
	s.pruneIfDue(ctx, 0)
	s.objects = hookedStore{s.objects, func(name string) {
		if strings.HasPrefix(headerPrefix, name) {
			t.Errorf("the run lists %q", name)
		}
		if _, err := s.FindByKey(ctx, "k"); errors.Is(err, store.ErrDamaged) {
			t.Errorf("after %s: %v", name, err)
		}
	}}
	r := createJournal(t, s, pb.JobState_JOB_STATE_DONE, &journalpb.Header{Key: "k", Identity: &workpb.JobIdentity{OutputHash: 1}})
	s.SupersedeStaleJobs(ctx, r.Header)
	s.pruneIfDue(ctx, 0)
	if err := errors.Join(r.Save(ctx), r.Save(ctx), r.RemoveAndFreeKey(ctx)); err != nil {
		t.Fatal(err)
	}
}

func TestIndex_OnlyOneConcurrentRunGetsKey(t *testing.T) {
	s := openTestStore(t)
	var runs sync.WaitGroup
	var winners atomic.Int32
	for range 20 {
		runs.Go(func() {
			r, err := s.Create(t.Context(), &journalpb.Header{Job: &pb.Job{Id: NewRunID()}, Key: "k"})
			if err == nil {
				winners.Add(1)
				t.Cleanup(r.Unlock)
			} else if !errors.Is(err, ErrLocked) {
				t.Error(err)
			}
		})
	}
	runs.Wait()
	running, _ := s.ListRunning(t.Context())
	if holder, err := s.FindByKey(t.Context(), "k"); err != nil || winners.Load() != 1 || len(running) != 1 || holder.jobID() != running[0].jobID() {
		t.Errorf("%d winners, %d run: %v", winners.Load(), len(running), err)
	}
}
