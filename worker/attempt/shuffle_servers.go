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

// An output normally goes to the store, but a shuffle may instead stay on the disks of the workers, whose shuffle
// servers then serve it to each other. An attempt that takes part in such a shuffle has a shuffle.AttemptStore in its
// context, and uses it in place of the store for its inputs and its output.

type attemptStoreKey struct{}

// withShuffleServers adds a shuffle.AttemptStore to the context, if the attempt may read its inputs from workers' disks
// or keep its output on this worker's disk.
func (r *Runner) withShuffleServers(ctx context.Context, lease *workpb.Lease) context.Context {
	if r.ShuffleServer == nil {
		return ctx
	}
	attemptStore := r.ShuffleServer.NewAttemptStore(lease)
	if attemptStore == nil {
		return ctx
	}
	return context.WithValue(ctx, attemptStoreKey{}, attemptStore)
}

// outputStore returns the store for an attempt's inputs and its output.
func (r *Runner) outputStore(ctx context.Context) store.Store {
	if attemptStore, ok := ctx.Value(attemptStoreKey{}).(*shuffle.AttemptStore); ok {
		return attemptStore
	}
	return r.Store
}

// addShuffleStatusToOutcome records in an outcome which workers hold the attempt's output, and for which shuffle server
// the attempt has waited longest. It returns the attempt's error err, unless the workers that hold the inputs were
// unreachable. In that case, it records those workers and returns a failure that gives the batch back to the
// coordinator. damage may be nil.
func addShuffleStatusToOutcome(ctx context.Context, outcome *workpb.Outcome, damage *store.DamageError, err error) error {
	attemptStore, ok := ctx.Value(attemptStoreKey{}).(*shuffle.AttemptStore)
	if !ok {
		return err
	}

	if wait := outcome.NetworkWait; wait.GetLink() == workpb.Link_LINK_WORKER {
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
		attemptStore.AddShuffleServersToOutcome(outcome)
	}
	return err
}

// freeDiskAfterFailure moves the outputs that the worker holds to the store, if an attempt has failed because the
// worker's disk is full. If the attempt uses shuffle servers, it also gives the batch back to the coordinator, because
// the batch may fit now. Such a batch runs only SQL, so it is safe to repeat.
func (r *Runner) freeDiskAfterFailure(ctx context.Context, failed *workpb.Outcome) {
	isOwnDisk := note.WorkerDiskFull.Caused(failed.Failure) || note.HostDiskFull.Caused(failed.Failure)
	if r.ShuffleServer == nil || !isOwnDisk {
		return
	}

	migrated := r.ShuffleServer.MigrateToFreeDisk(ctx)
	if migrated && ctx.Value(attemptStoreKey{}) != nil {
		failed.Class = pb.OutcomeClass_OUTCOME_CLASS_RETURNED
		failed.Failure = &pb.Failure{Message: "the worker has moved its outputs to the store, to make room"}
	}
}
