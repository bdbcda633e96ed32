package coordinator

import (
	"cmp"
	"context"
	"iter"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/filelist"
)

// A stage that scans files addresses its input by position, as if its fragments (usually whole files) were laid end to
// end. Users, however, name a place within one file, and a lease lists splits, which are the parts of fragments that it
// reads. This file converts between the three by walking through the fragments, which a large plan keeps in the store.

// maxReplayedFiles is the maximum number of files in a batch that a user selects for replay.
const maxReplayedFiles = 10_000

// sourceFiles gives access to the fragments of a job's source. Its methods may read the store, so they run outside
// the event loop.
type sourceFiles struct {
	fileListReader *filelist.Reader
	jobName        string
	plan           *workpb.Plan
	fragmentCount  int // the plan's original number of fragments
}

func (l *leader) jobSourceFiles(job *state.Job) sourceFiles {
	return sourceFiles{
		fileListReader: l.c.fileListReader,
		jobName:        l.idCodec.format(job.ID),
		plan:           job.Plan,
		fragmentCount:  job.FragmentCount,
	}
}

// fragmentsFrom yields the job's fragments, starting at the index first. It omits fragments that the plan no longer
// holds. An error ends the sequence.
func (s sourceFiles) fragmentsFrom(ctx context.Context, first int) iter.Seq2[*workpb.Fragment, error] {
	if list := wire.FileListReference(s.plan); list != nil {
		return s.fileListReader.FragmentsFrom(ctx, list, int64(first))
	}
	return func(yield func(*workpb.Fragment, error) bool) {
		for _, f := range s.plan.Fragments[min(first, len(s.plan.Fragments)):] {
			if !yield(model.WithoutCutPoints(f), nil) {
				return
			}
		}
	}
}

// needsFileSplits reports whether a lease scans source files, but doesn't yet list the parts of the files (its splits)
// to read.
func (s sourceFiles) needsFileSplits(lease *workpb.Lease) bool {
	splits := lease.GetSplits()
	stage := lease.GetRange().GetStage()
	scans := stage > 0 && model.IsScanStage(s.plan.Stages[stage-1]) && lease.GetKind() != pb.LeaseKind_LEASE_KIND_MERGE
	return scans && (len(splits) == 0 || splits[0].GetSource() == nil)
}

// splitsInRange returns the parts of the source files that a range of a scanning stage covers.
func (s sourceFiles) splitsInRange(ctx context.Context, at *pb.Range) (splits []*workpb.Split, _ error) {
	first, limit := model.ScannedFragmentRange(s.plan.Stages[at.GetStage()-1], s.fragmentCount)
	index := uint32(first)
	start := int64(0) // the position at which the current fragment starts
	for fragment, err := range s.fragmentsFrom(ctx, first) {
		if int(index) == limit {
			break
		}
		if err != nil {
			return nil, s.unreadableError(err)
		}

		end := start + fragment.GetExtent()
		if end > at.GetFrom() {
			splits = append(splits, &workpb.Split{
				Fragment: index,
				From:     max(at.GetFrom()-start, 0),
				To:       min(at.GetTo(), end) - start,
				Source:   fragment,
			})
		}
		if len(splits) > maxReplayedFiles {
			return nil, rpc.Errorf(api.Invalid, "at most %d files are replayed in one go: name fewer", maxReplayedFiles)
		}
		if end >= at.GetTo() {
			return splits, nil
		}

		index++
		start = end
	}
	return nil, s.fileNotInPlanError()
}

// fileLocationToRange converts a place within one file to a range of positions. The range refers to the first stage
// that scans the file. If the place has no end, the range extends to the end of the file.
func (s sourceFiles) fileLocationToRange(ctx context.Context, place *pb.Place) (*pb.Range, error) {
	if s.plan == nil {
		return nil, noPlanError(s.jobName)
	}

	starts := []int64{0} // the start position of each fragment so far
	for fragment, err := range s.fragmentsFrom(ctx, 0) {
		if err != nil {
			return nil, s.unreadableError(err)
		}
		if file := place.GetFile(); file != "" && file != fragment.GetPath() && file != fragment.GetName() {
			starts = append(starts, starts[len(starts)-1]+fragment.GetExtent())
			continue
		}

		from := place.GetFrom()
		to := cmp.Or(place.GetTo(), fragment.GetExtent())
		switch {
		case place.GetFile() == "" && s.fragmentCount > 1:
			return nil, rpc.Errorf(api.Invalid, "job %s reads %d files: name one, as in FILE:%d-%d", s.jobName, s.fragmentCount, from, to)
		case from < 0 || from >= to || to > fragment.GetExtent():
			return nil, rpc.Errorf(api.Invalid, "there is nothing from %d to %d: the file goes from 0 to %d", from, to, fragment.GetExtent())
		case fragment.GetWhole() && to-from < fragment.GetExtent():
			return nil, rpc.Errorf(api.Invalid, "the file can't be split, so it can only be replayed whole: leave out :FROM-TO")
		}

		index := len(starts) - 1
		for i, stage := range s.plan.Stages {
			first, end := model.ScannedFragmentRange(stage, s.fragmentCount)
			if model.IsScanStage(stage) && first <= index && index < end {
				start := starts[index] - starts[first]
				return &pb.Range{Stage: uint32(i + 1), From: start + from, To: start + to}, nil
			}
		}
		break // no stage scans this file
	}
	return nil, s.fileNotInPlanError()
}

func (s sourceFiles) fileNotInPlanError() error {
	if kept := model.FragmentCount(s.plan); kept < s.fragmentCount {
		return rpc.Errorf(api.Conflict, "of the %d files of job %s, which has ended, only the first %d are still known: to replay this file, submit it again as the only input of the job", s.fragmentCount, s.jobName, kept)
	}
	return rpc.Errorf(api.Invalid, "job %s does not read that file: millrace get --explain %s lists its files", s.jobName, s.jobName)
}

func (s sourceFiles) unreadableError(err error) error {
	return rpc.Errorf(api.Conflict, "job %s can't be replayed: %v", s.jobName, err)
}
