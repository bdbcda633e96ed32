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

// A plan with many files keeps their names in a file list in the store, so the ledger knows these files only by number.
// The functions in this file read the names for display, and omit any name that can't be read.
//
// The event loop must not wait for the store, so a job's view is built in two steps. A function such as
// prepareJobViewWithFileNames copies the ledger's state on the event loop. It returns a second function, which the
// caller runs in its own goroutine to finish the view.

// metadataReadTimeout is the timeout for reading the names in one message.
const metadataReadTimeout = 5 * time.Second

// prepareJobViewWithAdvice is like prepareJobViewWithFileNames, but the returned function also adds advice to the job's
// failure. Computing the advice is too slow for the event loop, because it searches the job's queries, which may be
// long or may have to be read from the store.
func (l *leader) prepareJobViewWithAdvice(id model.JobID) (func() *pb.Job, error) {
	finishView, err := l.prepareJobViewWithFileNames(id)
	if err != nil {
		return nil, err
	}
	ref := newJobSpecRef(l.ledger.State().Job(id))

	return func() *pb.Job {
		view := finishView()
		if failure := view.Failure; failure != nil {
			// Ignore the error: readSpec still returns the spec, without its large fields.
			spec, _ := l.readSpec(l.leaderTermCtx, ref)
			failure.Notes = note.AppendUnique(failure.Notes, advice.ForFailure(failure, spec)...)
			if !l.c.config.InProcessWorker && view.State == pb.JobState_JOB_STATE_FAILED {
				failure.Notes = note.AppendUnique(failure.Notes, advice.ForClusterFailure(view, spec)...)
			}
		}
		return view
	}, nil
}

// prepareJobViewWithFileNames returns a function that produces the current view of a job, with the names of the input
// files of its slow batches or its failed batch. That function must run outside the event loop.
func (l *leader) prepareJobViewWithFileNames(id model.JobID) (func() *pb.Job, error) {
	view, err := l.buildJobView(id)
	if err != nil {
		return nil, err
	}
	job := l.ledger.State().Job(id)

	if slow := view.GetStats().GetSlow(); len(slow) > 0 && job.Plan.GetFileList() != nil {
		ledgerView, _ := l.ledger.JobView(id, l.now)
		list := wire.FileListReference(job.Plan)
		return func() *pb.Job {
			l.c.addFileNamesToBatches(l.leaderTermCtx, slow, list, ledgerView.SlowLeases)
			return view
		}, nil
	}

	failure := job.Failure
	firstAndLastSplit := wire.FailedBatchSplitsInFileList(job.Failure)
	// If the failure has a detail from a worker, that detail already names the input.
	if view.GetFailure() == nil || len(firstAndLastSplit) == 0 || failure.Detail != nil {
		return func() *pb.Job { return view }, nil
	}
	list := wire.FileListReference(job.Plan)
	return func() *pb.Job {
		ctx, cancel := context.WithTimeout(l.leaderTermCtx, metadataReadTimeout)
		defer cancel()

		var splits []*workpb.Split
		for split, err := range l.c.fileListReader.Splits(ctx, list, firstAndLastSplit) {
			if err != nil {
				return view
			}
			splits = append(splits, split)
			if len(splits) == wire.MaxFailedInputsShown {
				break
			}
		}

		named := wire.FailureWithFileNames(failure, splits)
		view.Failure.Message = named.Message
		view.Failure.Input = named.Input
		return view
	}, nil
}

// addFileNamesToExplanation adds file names from the store to the response of ExplainJob. The plan gets the first
// fragments of its file list, and each running batch gets the name of the file in which it starts.
func (c *Coordinator) addFileNamesToExplanation(
	ctx context.Context, explained *workpb.ExplainJobResponse, list *workpb.FileList, running []placement.LeaseView,
) {
	ctx, cancel := context.WithTimeout(ctx, metadataReadTimeout)
	defer cancel()
	for f, err := range c.fileListReader.FragmentsFrom(ctx, list, 0) {
		if err != nil || len(explained.Plan.Fragments) == wire.MaxExplainedFragments {
			break
		}
		explained.Plan.Fragments = append(explained.Plan.Fragments, f)
	}
	c.addFileNamesToBatches(ctx, explained.Running, list, running)
}

// addFileNamesToBatches adds to each running batch the name of the file in which the batch starts. batches[i] must
// describe leases[i].
func (c *Coordinator) addFileNamesToBatches(
	ctx context.Context, batches []*pb.RunningBatch, list *workpb.FileList, leases []placement.LeaseView,
) {
	ctx, cancel := context.WithTimeout(ctx, metadataReadTimeout)
	defer cancel()

	for i, lease := range leases {
		if len(lease.FirstAndLastSplit) == 0 {
			continue
		}
		for f, err := range c.fileListReader.FragmentsFrom(ctx, list, int64(lease.FirstAndLastSplit[0].Fragment)) {
			if err != nil {
				return
			}
			batches[i].Place.File = f.GetName()
			break // only the first file is needed
		}
	}
}
