package attempt

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/holder"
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

// reportHolders adds the holder of its output to an outcome, or the holders that the attempt has missed. It returns
// the attempt's error.
func reportHolders(ctx context.Context, outcome *workpb.Outcome, err error) error {
	held, ok := ctx.Value(outputsKey{}).(*holder.Outputs)
	if !ok {
		return err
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
