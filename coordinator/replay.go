package coordinator

import (
	"cmp"
	"context"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
)

// GetBatch returns the lease and the context of a batch, for millrace replay.
func (s *jobService) GetBatch(ctx context.Context, r *pb.GetBatchRequest) (*pb.GetBatchResponse, error) {
	l, id, err := s.c.jobOf(ctx, r.GetId(), toRead)
	if err != nil {
		return nil, err
	}
	size, err := ask(ctx, l, func(answer func(int, error)) {
		if sj := l.ledger.State().Job(id); sj != nil {
			answer(2*len(sj.Spec)+batchBytes, nil) // the spec is held decoded and encoded
			return
		}
		answer(0, l.unknown(id))
	})
	if err == nil {
		err = admission.Reserve(ctx, size)
	}
	if err != nil {
		return nil, err
	}
	return ask(ctx, l, func(answer func(*pb.GetBatchResponse, error)) {
		sj := l.ledger.State().Job(id)
		if sj == nil {
			answer(nil, l.unknown(id))
			return
		}
		answer((&replay{l, sj, l.names.name(id)}).batch(r))
	})
}

// batchBytes estimates the memory for a batch of maxReplayed files, without its job's spec.
const batchBytes = 4 << 20

// replay finds the batch that a user wants to run locally.
type replay struct {
	l    *leader
	job  *state.Job
	name string
}

func (r *replay) batch(of *pb.GetBatchRequest) (*pb.GetBatchResponse, error) {
	lease, splits, err := r.find(of)
	if err != nil {
		return nil, err
	}
	if stage := r.job.StagePlan(lease.Range.Stage); stage != nil && stage.Commits {
		return nil, api.Errorf(api.Conflict, "this batch of job %s only commits output files: there is nothing to replay", r.name)
	}
	if stage := r.job.StagePlan(lease.Range.Stage); stage != nil && stage.Cut.Serial {
		return nil, api.Errorf(api.Conflict, "job %s follows its input and keeps no batches: there is nothing to replay", r.name)
	}
	j := &job{id: r.job.ID, name: r.name} // not cached, because the job may have ended
	shared := j.context(lease.Range.Stage, r.job, nil)
	message := wire.Lease(lease, shared.GetDigest(), j)
	if len(splits) > 0 {
		message.Splits = splits
	}
	return &pb.GetBatchResponse{Context: shared, Lease: message}, nil
}

// find returns a batch's lease. It also returns the splits if the plan no longer has them.
func (r *replay) find(of *pb.GetBatchRequest) (*plan.Lease, []*pb.Split, error) {
	switch {
	case of.GetRange() == nil && of.GetPlace() == nil:
		return r.failed()
	case r.job.Plan == nil:
		return nil, nil, api.Errorf(api.Conflict, "job %s has no plan, and so no batches", r.name)
	case of.GetPlace() != nil:
		lease, err := r.at(of.GetPlace())
		return lease, nil, err
	}
	lease, err := r.source(plan.Position(of.GetRange().GetFrom()), plan.Position(of.GetRange().GetTo()))
	return lease, nil, err
}

// failed returns a running job's failing batch, or the batch that ended the job.
func (r *replay) failed() (*plan.Lease, []*pb.Split, error) {
	if lease := r.l.ledger.Failing(r.job.ID); lease != nil {
		return lease, nil, nil
	}
	f := r.job.Fault
	switch {
	case f == nil:
		return nil, nil, api.Errorf(api.Conflict, "no batch of job %s has failed: name the batch to replay as FILE:FROM-TO", r.name)
	case f.Range.To == 0:
		return nil, nil, api.Errorf(api.Conflict, "job %s did not end because of a batch (%s): name the batch to replay as FILE:FROM-TO", r.name, cmp.Or(f.Reason, "it was cancelled"))
	case f.Range.Stage == 0:
		return nil, nil, api.Errorf(api.Conflict, "job %s failed when it was planned, before it had any batch; millrace run --explain plans it here", r.name)
	case f.Range.Stage > 1 || f.Kind == plan.KindMerge:
		return nil, nil, api.Errorf(api.Conflict, "the batch that ended job %s read the output of stage %s: it can be replayed only while the job is running or paused", r.name, r.job.Plan.Stages[max(f.Range.Stage-2, 0)].Name)
	}
	splits, size := make([]*pb.Split, len(f.Inputs)), plan.Position(0)
	for i, in := range f.Inputs {
		splits[i] = &pb.Split{Fragment: uint32(i), From: in.From, To: in.To, Source: wire.Fragment(in.Fragment)}
		size += plan.Position(in.To - in.From)
	}
	lease := r.lease(f.Range)
	if size < f.Range.To-f.Range.From {
		whole, err := r.source(f.Range.From, f.Range.To)
		if err != nil {
			return nil, nil, err
		}
		lease, splits = whole, nil
	}
	lease.Kind, lease.Batch, lease.Attempt = f.Kind, f.Batch, f.Attempt
	return lease, splits, nil
}

// lease makes up a lease for a range. It is never granted.
func (r *replay) lease(at plan.Range) *plan.Lease {
	may := r.job.Settings.MaxBad
	skip := may.Of(float64(at.To - at.From))
	if may.Share > 0 {
		skip++
	}
	return &plan.Lease{Kind: plan.KindProcess, Range: at, Batch: 1, Attempt: 1, Slots: 1, MaySkip: skip, Timeout: r.job.Settings.BatchTimeout}
}

// maxReplayed is the most files in a batch that a user selects.
const maxReplayed = 10_000

// source returns a lease for a range of the source.
func (r *replay) source(from, to plan.Position) (*plan.Lease, error) {
	layout := cut.New(r.job.Plan.Fragments, plan.Cut{})
	if from < 0 || from >= to {
		return nil, api.Errorf(api.Invalid, "there is nothing from %d to %d", from, to)
	}
	if to > layout.Total() {
		return nil, r.beyond()
	}
	lease := r.lease(plan.Range{Job: r.job.ID, Stage: 1, From: from, To: to})
	if lease.Splits = layout.Splits(from, to); len(lease.Splits) > maxReplayed {
		return nil, api.Errorf(api.Invalid, "these are %d files; at most %d are replayed in one go: name fewer", len(lease.Splits), maxReplayed)
	}
	return lease, nil
}

// beyond returns the error for a file that is not in the plan.
func (r *replay) beyond() error {
	if kept := len(r.job.Plan.Fragments); kept < r.job.Fragments {
		return api.Errorf(api.Conflict, "of the %d files of job %s, which has ended, only the first %d are still known: submit it again with the file alone", r.job.Fragments, r.name, kept)
	}
	return api.Errorf(api.Invalid, "job %s does not read that file: millrace explain %s lists its files", r.name, r.name)
}

// at returns a lease for part of one file. Without an end, it runs to the end of the file.
func (r *replay) at(p *pb.Place) (*plan.Lease, error) {
	start := plan.Position(0)
	for i := range r.job.Plan.Fragments {
		f := &r.job.Plan.Fragments[i]
		if !wire.IsFile(f.Payload, p.GetFile()) {
			start += plan.Position(f.Extent)
			continue
		}
		from, to := p.GetFrom(), cmp.Or(p.GetTo(), f.Extent)
		switch {
		case p.GetFile() == "" && r.job.Fragments > 1:
			return nil, api.Errorf(api.Invalid, "job %s reads %d files: name one, as in FILE:%d-%d", r.name, r.job.Fragments, from, to)
		case from < 0 || from >= to || to > f.Extent:
			return nil, api.Errorf(api.Invalid, "there is nothing from %d to %d: the file goes from 0 to %d", from, to, f.Extent)
		case f.Whole && to-from < f.Extent:
			return nil, api.Errorf(api.Invalid, "the file can't be cut: leave out the positions")
		}
		return r.source(start+plan.Position(from), start+plan.Position(to))
	}
	return nil, r.beyond()
}
