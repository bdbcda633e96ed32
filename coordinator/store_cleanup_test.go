package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// lockedObjectStore is a store that refuses to delete the objects whose names end in "locked".
type lockedObjectStore struct {
	store.Store
	refusals atomic.Int64
}

func (s *lockedObjectStore) Delete(ctx context.Context, name string) error {
	if strings.HasSuffix(name, "locked") {
		s.refusals.Add(1)
		return errors.New("permission denied")
	}
	return errors.Join(ctx.Err(), s.Store.Delete(ctx, name))
}

func TestDeletion_ContinuesAfterFailedObject(t *testing.T) {
	s := &lockedObjectStore{Store: store.NewMemory()}
	if err := s.Create(t.Context(), "other", strings.NewReader("")); err != nil {
		t.Fatal(err)
	}
	err := objectDeletion{objects: []string{"locked", "other"}}.deleteObjects(t.Context(), s)
	if _, read := store.ReadAll(t.Context(), s, "other", 0, -1); err == nil || !errors.Is(read, store.ErrMissing) {
		t.Errorf("the deletion returned %v, and reading the other object %v; want an error, and that object gone", err, read)
	}
}

func TestDeletion_FailuresBlockNoOthersAndAreAbandoned(t *testing.T) {
	s := &lockedObjectStore{Store: store.NewMemory()}
	withCoordinator(t, Config{Store: s}, func(w *testCoordinator) {
		var locked []string
		for job := range uint64(2 * maxConcurrentStoreOps) {
			id, prefix := w.submitAndCancel(), jobdata.ProgramLogPrefix(job+1)
			locked = append(locked, prefix+"0-locked")
			must.OK(w, s.Create(w.ctx, prefix+"0-locked", strings.NewReader("")))
			for i := range 50 {
				must.OK(w, s.Create(w.ctx, fmt.Sprint(prefix, i+1), strings.NewReader("")))
			}
			must.OK(w, w.client.Remove(w.ctx, id))
		}
		time.Sleep(time.Second)
		slices.Sort(locked)
		if got := w.listJobObjects(); !slices.Equal(got, locked) {
			t.Errorf("the store has %d objects, want only the %d locked ones", len(got), len(locked))
		}
		time.Sleep(abandonStoreOpAfter + maxStoreBackoff)
		refusals := s.refusals.Load()
		time.Sleep(time.Hour)
		if more := s.refusals.Load() - refusals; more > 0 || w.c.callRouting.Load().leader.housekeeper.deletionsDone(model.JobID(1)) != nil {
			t.Errorf("the deletions continue: %d more attempts", more)
		}
	})
}
