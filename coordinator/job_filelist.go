package coordinator

import (
	"context"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The ledger knows the files of a large plan only by number. The functions in this file read the file names from
// the store, for display. They run outside the owner goroutine, and omit any name that can't be read.

// metadataReadTimeout is the timeout for reading the names in one message.
const metadataReadTimeout = 5 * time.Second

// prepareViewWithAdvice is like prepareViewWithFileNames, but the returned function also adds advice to the job's failure. Computing the
// advice is too slow for the owner goroutine: it searches the job's queries, which may be long or may have to be
// read from the store.
func (l *leader) prepareViewWithAdvice(id model.JobID) (func() *pb.Job, error) {
	named, err := l.prepareViewWithFileNames(id)
	if err != nil {
		return nil, err
	}
	ref := newSpecRef(l.ledger.State().Job(id))
	return func() *pb.Job {
		view := named()
		if f := view.Failure; f != nil {
			// Ignore the error: readSpec still returns the spec, without its large fields.
			spec, _ := l.readSpec(l.termCtx, ref)
			f.Notes = note.Add(f.Notes, advice.ForFailure(f, spec)...)
			if !l.c.config.InProcessWorker && view.State == pb.JobState_JOB_STATE_FAILED {
				f.Notes = note.Add(f.Notes, advice.ForCluster(view, spec)...)
			}
		}
		return view
	}, nil
}

// prepareViewWithFileNames returns a function that produces the current view of a job. The function adds the names of the input
// files of a failed or slow batch. It may read these names from the store, so it must run outside the owner
// goroutine.
func (l *leader) prepareViewWithFileNames(id model.JobID) (func() *pb.Job, error) {
	view, err := l.buildJobView(id)
	if err != nil {
		return nil, err
	}
	sj := l.ledger.State().Job(id)
	if slow := view.GetStats().GetSlow(); len(slow) > 0 && sj.Plan.GetFileList() != nil {
		v, _ := l.ledger.JobView(id, l.now)
		list := wire.FileListWithoutLayout(sj.Plan)
		return func() *pb.Job {
			l.c.addFileNamesToBatches(l.termCtx, slow, list, v.SlowLeases)
			return view
		}, nil
	}
	fault := sj.Failure
	ends := wire.FailedFileListSplits(sj.Failure)
	// If the fault has a detail from a worker, that detail already names the input.
	if view.GetFailure() == nil || len(ends) == 0 || fault.Detail != nil {
		return func() *pb.Job { return view }, nil
	}
	list := wire.FileListWithoutLayout(sj.Plan)
	return func() *pb.Job {
		ctx, cancel := context.WithTimeout(l.termCtx, metadataReadTimeout)
		defer cancel()
		var splits []*workpb.Split
		for split, err := range l.c.fileListReader.Splits(ctx, list, ends) {
			if err != nil {
				return view
			}
			splits = append(splits, split)
			if len(splits) == wire.MaxFailedInputsShown {
				break
			}
		}
		named := wire.FailureWithFileNames(fault, splits)
		view.Failure.Message = named.Message
		view.Failure.Input = named.Input
		return view
	}, nil
}

// addFileNamesToExplanation adds file names from the store to the answer of ExplainJob. The plan gets the first fragments of its
// file list, and each running batch gets the name of the file in which it starts.
func (c *Coordinator) addFileNamesToExplanation(ctx context.Context, explained *workpb.ExplainJobResponse, list *workpb.FileList, running []placement.LeaseView) {
	ctx, cancel := context.WithTimeout(ctx, metadataReadTimeout)
	defer cancel()
	for f, err := range c.fileListReader.From(ctx, list, 0) {
		if err != nil || len(explained.Plan.Fragments) == wire.MaxExplainedFragments {
			break
		}
		explained.Plan.Fragments = append(explained.Plan.Fragments, f)
	}
	c.addFileNamesToBatches(ctx, explained.Running, list, running)
}

// addFileNamesToBatches adds to each running batch the name of the file in which the batch starts.
func (c *Coordinator) addFileNamesToBatches(ctx context.Context, batches []*pb.RunningBatch, list *workpb.FileList, running []placement.LeaseView) {
	ctx, cancel := context.WithTimeout(ctx, metadataReadTimeout)
	defer cancel()
	for i, lease := range running {
		if len(lease.FirstAndLastSplit) == 0 {
			continue
		}
		for f, err := range c.fileListReader.From(ctx, list, int64(lease.FirstAndLastSplit[0].Fragment)) {
			if err != nil {
				return
			}
			batches[i].Place.File = f.GetName()
			break
		}
	}
}
