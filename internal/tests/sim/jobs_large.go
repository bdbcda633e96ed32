package sim

import (
	"crypto/sha256"
	"encoding/binary"
	"math"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file gives jobs the features of very large ones: a spec or a list of files that is too large for the log and is
// therefore saved in the store, and settings at the limits of their types. It checks that the saved objects are kept
// for as long as the job may need them.

// hugeRecordWidth is a number of positions per record. With it, the largest job ends near the highest position
// that a plan may have.
const hugeRecordWidth = 1 << 49

// maybeAddLargeJobTraits sometimes gives a job a stored spec, a file list, or extreme settings.
func (w *world) maybeAddLargeJobTraits(d *jobDef) {
	s := d.settings
	if w.chance(0.2) {
		sum := sha256.Sum256([]byte(d.submissionKey))
		s.SpecOverflow = &facts.StoredSpec{ObjectBytes: 1 << 20, Sha256: sum[:], StageBytes: int64(w.randInt(0, 1<<20))}
	}

	d.hasFileList = !d.plan.Stages[0].Cut.GetSerial() && w.chance(0.2)
	if !w.chance(0.2) {
		return
	}

	randElement(w, []func(){
		func() { s.Priority = randElement(w, []int32{jobspec.MinPriority, jobspec.MaxPriority}) },
		func() { s.Weight = randElement(w, []float64{jobspec.MinWeight, jobspec.MaxWeight}) },
		func() {
			s.Limits.Deadline = model.DurationOrNil(math.MaxInt64)
			s.Retention = model.DurationOrNil(math.MaxInt64)
		},
		func() {
			s.Limits.RetryBudget = math.MaxInt64
			s.Limits.Concurrency = math.MaxUint32
		},
		func() { s.MaxBad = &facts.BadRecordLimit{MaxRecords: math.MaxUint64} },
	})()
}

// storedSpecObjectName returns the name of a job's stored spec.
func storedSpecObjectName(id model.JobID, d *jobDef) string {
	return jobdata.OverflowName(jobObjectPrefix(id), d.settings.SpecOverflow.Sha256)
}

// storeFileList moves a plan's fragments into a file list, as a planning worker does.
func (w *world) storeFileList(a *attempt, p *workpb.Plan) {
	// The layout has varints for each file: its extent, its size, twice its number of split points plus 1 if it can't
	// be split, and then the distances between its split points.
	var layout []byte
	for _, f := range p.Fragments {
		numbers := []int64{f.Extent, f.SizeBytes, int64(len(f.Cuts)) << 1}
		last := int64(0)
		if f.Whole {
			numbers[2] |= 1
		}
		for _, at := range f.Cuts {
			numbers = append(numbers, at-last)
			last = at
		}
		for _, n := range numbers {
			layout = binary.AppendUvarint(layout, uint64(n))
		}
	}

	name := jobdata.FileListName(a.Lease.Range, a.Lease.Fence)
	sum := sha256.Sum256(layout)
	w.store.outputs[name] = layout
	w.fileListsByObject[name] = p.Fragments
	p.FileList = &workpb.FileList{
		Object:      name,
		ObjectBytes: int64(len(layout)),
		Sha256:      sum[:],
		Files:       int64(len(p.Fragments)),
		Unit:        p.Fragments[0].Unit,
		Layout:      layout,
	}
	p.Fragments = nil
}

// planWithInlineFragments returns a plan with the fragments from its file list put back inline. To stay independent of
// the ledger, it doesn't use the ledger's decoder.
func (w *world) planWithInlineFragments(p *workpb.Plan) *workpb.Plan {
	if p == nil || p.FileList == nil {
		return p
	}
	inline := model.ShallowCopy(p)
	inline.Fragments = w.fileListsByObject[p.FileList.Object]
	inline.FileList = nil
	return inline
}

// checkSpecsAndFileListsKept checks that the store still has a job's spec and file list, for each job that is live or
// can be retried.
func (ck *checker) checkSpecsAndFileListsKept() {
	for _, j := range ck.durableState.Jobs {
		if j.Phase.HasEnded() && !j.CanBeRetried() {
			continue
		}
		if d := ck.jobs[j.ID].def; d.settings.SpecOverflow != nil && !j.AwaitsUploads &&
			ck.w.store.outputs[storedSpecObjectName(j.ID, d)] == nil {
			ck.reportViolation("job %d needs its stored spec, which is gone", j.ID)
		}
		if j.Plan != nil && j.Plan.FileList != nil && ck.w.store.outputs[j.Plan.FileList.Object] == nil {
			ck.reportViolation("job %d needs its file list, which is gone", j.ID)
		}
	}
}
