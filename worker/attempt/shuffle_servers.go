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

type shuffleOutputsContextKey struct{}

// withShuffleServers prepares the context for an attempt that may read its inputs from workers' disks, or keep its output
// on this worker's disk.
func (r *Runner) withShuffleServers(ctx context.Context, lease *workpb.Lease) context.Context {
	if r.ShuffleServer != nil {
		if attemptStore := r.ShuffleServer.NewAttemptStore(lease); attemptStore != nil {
			return context.WithValue(ctx, shuffleOutputsContextKey{}, attemptStore)
		}
	}
	return ctx
}

// outputStore returns the store for an attempt's inputs and its output.
func (r *Runner) outputStore(ctx context.Context) store.Store {
	if attemptStore, ok := ctx.Value(shuffleOutputsContextKey{}).(*shuffle.AttemptStore); ok {
		return attemptStore
	}
	return r.Store
}

// recordShuffleStatus records in an outcome which workers hold the attempt's output, and for which shuffle server the attempt has
// waited longest. If the attempt couldn't reach the workers that hold its inputs, it records those workers. It
// returns the attempt's error. The parameter damage may be nil.
func recordShuffleStatus(ctx context.Context, outcome *workpb.Outcome, damage *store.Damage, err error) error {
	attemptStore, ok := ctx.Value(shuffleOutputsContextKey{}).(*shuffle.AttemptStore)
	if !ok {
		return err
	}
	if wait := outcome.LinkWait; wait.GetLink() == workpb.Link_LINK_WORKER {
		slowest, share := attemptStore.SlowestPeer()
		wait.ShuffleServer = slowest
		wait.ShuffleServerTime = durationpb.New(time.Duration(share * float64(wait.Time.AsDuration())))
	}
	if damage != nil {
		attemptStore.RecordDamagedInput(damage.Object)
	}
	if unreachable := attemptStore.UnreachableWorkers(ctx); unreachable != nil && ctx.Err() == nil {
		outcome.UnreachableShuffleServers = unreachable
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "its input can't be fetched from worker %s", unreachable[0])
	}
	if err == nil {
		attemptStore.AnnotateOutcome(outcome)
	}
	return err
}

// freeDiskAfterFailure is called after an attempt has found the worker's disk full. It moves the outputs that the worker holds
// to the store. If the attempt's job uses shuffle servers, freeDiskAfterFailure also returns the batch to the coordinator, because it
// may fit now. Such a batch runs only SQL, so it is safe to repeat.
func (r *Runner) freeDiskAfterFailure(ctx context.Context, failed *workpb.Outcome) {
	isOwnDisk := note.WorkerDiskFull.Caused(failed.Failure) || note.HostDiskFull.Caused(failed.Failure)
	if r.ShuffleServer == nil || !isOwnDisk {
		return
	}
	if r.ShuffleServer.MigrateToFreeDisk(ctx) && ctx.Value(shuffleOutputsContextKey{}) != nil {
		failed.Class = pb.OutcomeClass_OUTCOME_CLASS_RETURNED
		failed.Failure = &pb.Failure{Message: "the worker has moved its outputs to the store, to make room"}
	}
}
