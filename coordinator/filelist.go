package coordinator

import (
	"context"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/advice"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// The ledger knows the files of a large plan only by number. The functions in this file read the file names from
// the store, for display. They run outside the owner goroutine, and omit any name that can't be read.

// namesWithin is the timeout for reading the names in one message.
const namesWithin = 5 * time.Second

// advisedView is like namedView, but adds advice to the job's failure. The advice is also computed outside the
// owner goroutine, because it searches the job's queries, which may be long or in the store.
func (l *leader) advisedView(id plan.JobID) (func() *pb.Job, error) {
	named, err := l.namedView(id)
	if err != nil {
		return nil, err
	}
	ref := specRefOf(l.ledger.State().Job(id))
	return func() *pb.Job {
		view := named()
		if f := view.Failure; f != nil {
			spec, _ := l.readSpec(l.ctx, ref) // on error, spec lacks only its large fields
			f.Notes = note.Add(f.Notes, advice.ForFailure(f, spec)...)
			if !l.c.config.LoneWorker && view.State == pb.JobState_JOB_STATE_FAILED {
				f.Notes = note.Add(f.Notes, advice.ForCluster(view, spec)...)
			}
		}
		return view
	}, nil
}

// namedView returns a function that yields the current view of a job. That function names the input
// of a failed or slow batch, so it must run outside the owner.
func (l *leader) namedView(id plan.JobID) (func() *pb.Job, error) {
	view, err := l.view(id)
	if err != nil {
		return nil, err
	}
	sj := l.ledger.State().Job(id)
	if slow := view.GetStats().GetSlow(); len(slow) > 0 && sj.Plan.GetFileList() != nil {
		v, _ := l.ledger.Job(id, l.now)
		list := wire.FileList(sj.Plan)
		return func() *pb.Job {
			l.c.nameRunning(l.ctx, slow, list, v.Slow)
			return view
		}, nil
	}
	fault, ends := sj.Fault, wire.ListedInput(sj.Fault)
	if view.GetFailure() == nil || len(ends) == 0 || fault.Detail != nil { // a worker's detail names the input
		return func() *pb.Job { return view }, nil
	}
	list := wire.FileList(sj.Plan)
	return func() *pb.Job {
		ctx, cancel := context.WithTimeout(l.ctx, namesWithin)
		defer cancel()
		var splits []*workpb.Split
		for split, err := range l.c.lists.Splits(ctx, list, ends) {
			if err != nil {
				return view
			}
			if splits = append(splits, split); len(splits) == wire.MaxInputs {
				break
			}
		}
		named := wire.NamedFailure(fault, splits)
		view.Failure.Message, view.Failure.Input = named.Message, named.Input
		return view
	}, nil
}

// nameFiles adds the first fragments of a file list to an explained plan. It also adds the name of the file in
// which each running batch starts.
func (c *Coordinator) nameFiles(ctx context.Context, explained *workpb.ExplainJobResponse, list *workpb.FileList, running []why.Lease) {
	ctx, cancel := context.WithTimeout(ctx, namesWithin)
	defer cancel()
	for f, err := range c.lists.From(ctx, list, 0) {
		if err != nil || len(explained.Plan.Fragments) == wire.MaxShown {
			break
		}
		explained.Plan.Fragments = append(explained.Plan.Fragments, f)
	}
	c.nameRunning(ctx, explained.Running, list, running)
}

// nameRunning adds the names of the files that running batches start in.
func (c *Coordinator) nameRunning(ctx context.Context, batches []*pb.RunningBatch, list *workpb.FileList, running []why.Lease) {
	ctx, cancel := context.WithTimeout(ctx, namesWithin)
	defer cancel()
	for i, lease := range running {
		if len(lease.Ends) == 0 {
			continue
		}
		for f, err := range c.lists.From(ctx, list, int64(lease.Ends[0].Fragment)) {
			if err != nil {
				return
			}
			batches[i].Place.File = f.GetName()
			break
		}
	}
}
