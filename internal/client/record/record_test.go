package record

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
	recordpb "github.com/millrace/millrace/internal/gen/recordv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

func newHome(t *testing.T) *Store {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	s, err := Open(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

// add creates a record, which stays locked.
func add(t *testing.T, s *Store, state pb.JobState, h *recordpb.Header) *Record {
	h.Job, h.WorkDir = &pb.Job{Id: NewID(), State: state, Retriable: h.HasBatches}, "/"
	r, err := s.Create(t.Context(), h)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(r.Unlock)
	return r
}

func TestRetention(t *testing.T) {
	const size = 100
	plenty := budget{10 * size, 10 * size}
	for _, c := range []struct {
		ages []time.Duration // the record's age at each pruning
		left budget
		want string // one letter per record, for what is left: its batches, only the record, only its key, or nothing
	}{
		{[]time.Duration{0}, plenty, "bbbrrr"},
		{[]time.Duration{6 * day}, plenty, "bbbrr-"},
		{[]time.Duration{8 * day}, plenty, "brrrr-"},
		{[]time.Duration{31 * day, 29 * day}, plenty, "b--k--"},
		{[]time.Duration{31 * day, 31 * day}, plenty, "b-----"},
		{[]time.Duration{0}, budget{size / 2, 10 * size}, "brbrrr"},
		{[]time.Duration{0}, budget{10 * size, size}, "bbbk-r"},
	} {
		s := newHome(t)
		records := []*Record{add(t, s, pb.JobState_JOB_STATE_RUNNING, &recordpb.Header{HasBatches: true})}
		for _, h := range []*recordpb.Header{{HasBatches: true}, {HasBatches: true}, {Key: "k"}, {Key: "t", TemporaryKey: true}, {Keep: durationpb.New(day)}} {
			h.SizeBytes = size
			records = append(records, add(t, s, pb.JobState_JOB_STATE_FAILED, h))
			records[len(records)-1].Unlock()
		}
		for _, age := range c.ages {
			s.prune(t.Context(), time.Now().Add(age), c.left)
		}
		got := ""
		for _, r := range records {
			_, noKey := s.OfKey(t.Context(), r.Key)
			switch now, err := s.Find(t.Context(), r.id()); {
			case err == nil && now.HasBatches && now.Job.Retriable:
				got += "b"
			case err == nil:
				got += "r"
			case !errors.Is(noKey, ErrNotFound):
				got += "k"
			default:
				got += "-"
			}
		}
		if got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

func TestAKilledRunMayHaveRunLongerThanItIsKept(t *testing.T) {
	s, ctx := newHome(t), t.Context()
	r := add(t, s, pb.JobState_JOB_STATE_RUNNING, &recordpb.Header{HasBatches: true, Keep: durationpb.New(time.Hour)})
	r.Updated.Seconds -= int64(day.Seconds())
	err := errors.Join(r.write(ctx), r.Objects().Create(ctx, "log/1", strings.NewReader("")))
	r.Unlock()
	if _, missing := s.Find(ctx, r.id()); err != nil || missing != nil {
		t.Error(err, missing)
	}
}

// watched is a store that calls a function after each deletion, and before each listing.
type watched struct {
	store.Store
	see func(name string)
}

func (w watched) Delete(ctx context.Context, name string) error {
	defer w.see(name)
	return w.Store.Delete(ctx, name)
}

func (w watched) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	w.see(prefix)
	return w.Store.List(ctx, prefix, after)
}

// A process can be killed between any two changes, so a record must always have a header. A store can have any
// number of records, so a run must not list all headers.
func TestARunAlwaysHasAHeaderAndListsNoOthers(t *testing.T) {
	s, ctx := newHome(t), t.Context()
	s.pruneIfDue(ctx, 0)
	s.objects = watched{s.objects, func(name string) {
		if strings.HasPrefix(headerPrefix, name) {
			t.Errorf("the run lists %q", name)
		}
		if _, err := s.OfKey(ctx, "k"); errors.Is(err, store.ErrDamaged) {
			t.Errorf("after %s: %v", name, err)
		}
	}}
	r := add(t, s, pb.JobState_JOB_STATE_DONE, &recordpb.Header{Key: "k", Identity: &workpb.JobIdentity{Output: 1}})
	s.Supersede(ctx, r.Header)
	s.pruneIfDue(ctx, 0)
	if err := errors.Join(r.Save(ctx), r.Save(ctx), r.Erase(ctx)); err != nil {
		t.Fatal(err)
	}
}

func TestOneOfManyRunsGetsAKey(t *testing.T) {
	s := newHome(t)
	var runs sync.WaitGroup
	var winners atomic.Int32
	for range 20 {
		runs.Go(func() {
			r, err := s.Create(t.Context(), &recordpb.Header{Job: &pb.Job{Id: NewID()}, Key: "k"})
			if err == nil {
				winners.Add(1)
				t.Cleanup(r.Unlock)
			} else if !errors.Is(err, ErrLocked) {
				t.Error(err)
			}
		})
	}
	runs.Wait()
	running, _ := s.Running(t.Context())
	if holder, err := s.OfKey(t.Context(), "k"); err != nil || winners.Load() != 1 || len(running) != 1 || holder.id() != running[0].id() {
		t.Errorf("%d winners, %d run: %v", winners.Load(), len(running), err)
	}
}
