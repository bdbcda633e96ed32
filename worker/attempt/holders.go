package attempt

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/holder"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/store"
	workpb "github.com/millrace/millrace/internal/workv1"
)

type outputsKey struct{}

// withHolders returns the context of an attempt whose inputs or output may be on workers.
func (r *Runner) withHolders(ctx context.Context, lease *workpb.Lease) context.Context {
	if r.Holder != nil {
		if held := r.Holder.For(lease); held != nil {
			return context.WithValue(ctx, outputsKey{}, held)
		}
	}
	return ctx
}

// outputs returns the store for an attempt's inputs and its output.
func (r *Runner) outputs(ctx context.Context) store.Store {
	if held, ok := ctx.Value(outputsKey{}).(*holder.Outputs); ok {
		return held
	}
	return r.Store
}

// reportHolders adds to an outcome either the holder of its output, or the holders that the attempt couldn't
// reach. It returns the attempt's error. The damage may be nil.
func reportHolders(ctx context.Context, outcome *workpb.Outcome, damage *store.Damage, err error) error {
	held, ok := ctx.Value(outputsKey{}).(*holder.Outputs)
	if !ok {
		return err
	}
	if damage != nil {
		held.NoteDamage(damage.Object)
	}
	if missed := held.Unreachable(ctx); missed != nil && ctx.Err() == nil {
		outcome.UnreachableHolders = missed
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "its input can't be fetched from worker %s", missed[0])
	}
	if err == nil {
		held.Mark(outcome.GetOutput())
	}
	return err
}

// makeRoom moves the held outputs to the store after an attempt has found the worker's disk full. If the attempt's
// job uses holders, its batch is then returned to the coordinator. The batch is SQL, so it is safe to repeat, and
// it may fit now.
func (r *Runner) makeRoom(ctx context.Context, failed *workpb.Outcome) {
	if isOwnDisk := note.WorkerDiskFull.Caused(failed.Failure) || note.HostDiskFull.Caused(failed.Failure); r.Holder == nil || !isOwnDisk {
		return
	}
	if r.Holder.MakeRoom(ctx) && ctx.Value(outputsKey{}) != nil {
		failed.Class, failed.Failure = pb.OutcomeClass_OUTCOME_CLASS_RETURNED, &pb.Failure{Message: "the worker has moved its outputs to the store, to make room"}
	}
}
