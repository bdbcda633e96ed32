package attempt

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

type outputsKey struct{}

// withShuffleServers prepares the context for an attempt that may read its inputs from workers' disks, or keep its output
// on this worker's disk.
func (r *Runner) withShuffleServers(ctx context.Context, lease *workpb.Lease) context.Context {
	if r.ShuffleServer != nil {
		if held := r.ShuffleServer.For(lease); held != nil {
			return context.WithValue(ctx, outputsKey{}, held)
		}
	}
	return ctx
}

// outputs returns the store for an attempt's inputs and its output.
func (r *Runner) outputs(ctx context.Context) store.Store {
	if held, ok := ctx.Value(outputsKey{}).(*shuffle.Outputs); ok {
		return held
	}
	return r.Store
}

// reportShuffleServers records in an outcome which workers hold the attempt's output, and for which shuffle server the attempt has
// waited longest. If the attempt couldn't reach the workers that hold its inputs, it records those workers. It
// returns the attempt's error. The parameter damage may be nil.
func reportShuffleServers(ctx context.Context, outcome *workpb.Outcome, damage *store.Damage, err error) error {
	held, ok := ctx.Value(outputsKey{}).(*shuffle.Outputs)
	if !ok {
		return err
	}
	if wait := outcome.LinkWait; wait.GetLink() == workpb.Link_LINK_WORKER {
		slowest, share := held.Slowest()
		wait.ShuffleServer = slowest
		wait.ShuffleServerTime = durationpb.New(time.Duration(share * float64(wait.Time.AsDuration())))
	}
	if damage != nil {
		held.NoteDamage(damage.Object)
	}
	if missed := held.Unreachable(ctx); missed != nil && ctx.Err() == nil {
		outcome.UnreachableShuffleServers = missed
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "its input can't be fetched from worker %s", missed[0])
	}
	if err == nil {
		held.Mark(outcome)
	}
	return err
}

// makeRoom is called after an attempt has found the worker's disk full. It moves the outputs that the worker holds
// to the store. If the attempt's job uses shuffle servers, makeRoom also returns the batch to the coordinator, because it
// may fit now. Such a batch runs only SQL, so it is safe to repeat.
func (r *Runner) makeRoom(ctx context.Context, failed *workpb.Outcome) {
	isOwnDisk := note.WorkerDiskFull.Caused(failed.Failure) || note.HostDiskFull.Caused(failed.Failure)
	if r.ShuffleServer == nil || !isOwnDisk {
		return
	}
	if r.ShuffleServer.MakeRoom(ctx) && ctx.Value(outputsKey{}) != nil {
		failed.Class = pb.OutcomeClass_OUTCOME_CLASS_RETURNED
		failed.Failure = &pb.Failure{Message: "the worker has moved its outputs to the store, to make room"}
	}
}
