package state

import (
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A held result is the copy of a small result that was sent to a waiting submission. It is independent of its job and
// of its submission key, because a busy coordinator forgets either of them sooner than a client can repeat its request.

// heldResultOverheadBytes estimates the memory of a held result's message and its entries in the list and the index.
// heldColumnOverheadBytes does the same for each of its columns.
const heldResultOverheadBytes, heldColumnOverheadBytes = 320, 96

// HeldResultMemoryBytes estimates the memory of a held result.
func HeldResultMemoryBytes(r *facts.ResultHeld) int64 {
	n := heldResultOverheadBytes + len(r.User) + len(r.Key) + len(r.Frames) + len(r.EmptyResult)
	for _, column := range r.Columns {
		n += heldColumnOverheadBytes + len(column.GetName()) + len(column.GetType())
	}
	return int64(n)
}

// heldResultIndex finds held results by their submission keys, and totals their memory.
type heldResultIndex struct {
	byKey       map[submissionKeyID]*facts.ResultHeld
	bytesByUser map[string]int64
	totalBytes  int64
}

func newHeldResultIndex() heldResultIndex {
	return heldResultIndex{byKey: map[submissionKeyID]*facts.ResultHeld{}, bytesByUser: map[string]int64{}}
}

func (x *heldResultIndex) add(r *facts.ResultHeld) {
	if r.Key != "" {
		x.byKey[submissionKeyID{r.User, r.Key}] = r
	}
	x.charge(r.User, HeldResultMemoryBytes(r))
}

func (x *heldResultIndex) remove(r *facts.ResultHeld) {
	if id := (submissionKeyID{r.User, r.Key}); x.byKey[id] == r { // a later job may have reused the key
		delete(x.byKey, id)
	}
	x.charge(r.User, -HeldResultMemoryBytes(r))
}

func (x *heldResultIndex) charge(user string, bytes int64) {
	x.totalBytes += bytes
	x.bytesByUser[user] += bytes
	if x.bytesByUser[user] == 0 {
		delete(x.bytesByUser, user)
	}
}

// HeldResult returns the latest result that is held for a user's key or request ID, or nil.
func (s *State) HeldResult(user, key string) *facts.ResultHeld {
	return s.heldResultIndex.byKey[submissionKeyID{user, key}]
}

// HeldResultBytes returns the memory of a user's held results, and that of all held results.
func (s *State) HeldResultBytes(user string) (own, total int64) {
	return s.heldResultIndex.bytesByUser[user], s.heldResultIndex.totalBytes
}

func (s *State) applyResultHeld(f *facts.ResultHeld) error {
	job := s.Job(model.JobID(f.Job))
	if job == nil || job.Phase != PhaseDone {
		return fmt.Errorf("the result of job %d is held, but the job is not done", f.Job)
	}
	job.IsReaderWaitOver = true
	s.HeldResults = append(s.HeldResults, f)
	s.heldResultIndex.add(f)
	return nil
}

func (s *State) applyHeldResultsDropped(f *facts.HeldResultsDropped) error {
	if f.OldestCount > uint64(len(s.HeldResults)) {
		return fmt.Errorf("%d held results expire, but there are only %d", f.OldestCount, len(s.HeldResults))
	}
	expired := s.HeldResults[:f.OldestCount]
	s.HeldResults = s.HeldResults[f.OldestCount:]
	for _, r := range expired {
		s.heldResultIndex.remove(r)
	}
	clear(expired)

	if f.Job == 0 {
		return nil
	}
	// Search from the end, because a job that can still be removed has usually ended just now.
	for i, r := range slices.Backward(s.HeldResults) {
		if r.Job == f.Job {
			s.heldResultIndex.remove(r)
			s.HeldResults = slices.Delete(s.HeldResults, i, i+1)
			break
		}
	}
	return nil
}
