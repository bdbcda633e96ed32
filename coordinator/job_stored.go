package coordinator

import (
	"context"
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/overflow"
)

// StoredJob is a job that was saved in a store of its own, such as the journal of a local run. No coordinator is using
// that store.
type StoredJob struct {
	store       store.Store
	logPosition consensus.Cursor
	ledgerState *state.State
	job         *state.Job
}

// ReadStoredJob reads the log in a store. It returns nil if no job was submitted there.
func ReadStoredJob(ctx context.Context, from store.Store) (*StoredJob, error) {
	report, ledgerState, err := replayLog(ctx, from)
	if err != nil {
		return nil, err
	}
	if !report.IsRestorable {
		return nil, &store.DamageError{Object: report.Findings[0].Object, Problem: report.Findings[0].Problem}
	}
	position := consensus.Cursor{LogName: report.LogName, Number: report.LastEntry, Leader: report.Leader}
	return newStoredJob(from, position, ledgerState), nil
}

// AwaitStopAndGetJob waits until the coordinator has stopped, and returns its job, or nil.
func (c *Coordinator) AwaitStopAndGetJob() *StoredJob {
	<-c.loopStopped
	position := consensus.Cursor{LogName: c.loop.ephemeralLogName, Leader: c.config.Address}
	if c.config.HasDurableLog {
		position.LogName, position.Number = c.loop.logPosition()
	}
	return newStoredJob(store.Unmount(c.config.Store), position, c.loop.standbyReplica.State)
}

// newStoredJob returns the ledger's latest job. It returns nil if there is none, or if the job's uploads are
// incomplete.
func newStoredJob(jobStore store.Store, position consensus.Cursor, ledgerState *state.State) *StoredJob {
	job := ledgerState.Job(ledgerState.LastJobID)
	if job == nil || job.AwaitsUploads {
		return nil
	}
	position.Term = consensus.Term(ledgerState.CurrentTerm())
	return &StoredJob{store: jobStore, logPosition: position, ledgerState: ledgerState, job: job}
}

// Spec returns the job's spec, with the changes of its retries.
func (s *StoredJob) Spec(ctx context.Context) (*pb.JobSpec, error) {
	whole, err := overflow.NewReader(s.store).RestoreJobContext(ctx, jobDefinition(s.job))
	return whole.GetSpec(), err
}

// IsResultConsumed reports whether a part of a read-once result was already read and deleted.
func (s *StoredJob) IsResultConsumed() bool { return s.job.IsResultConsumedOnRead() }

// MayHaveCommittedOutput reports whether the job's workers may have committed a result to the job's output.
func (s *StoredJob) MayHaveCommittedOutput() bool {
	j := s.job
	hasBegunCommit := len(j.OutputCommits) > 0 || j.Phase == state.PhaseDone || j.Phase == state.PhaseCommitting
	return wire.HasExternalOutput(j.EncodedSpec) && hasBegunCommit
}

// KeepsUncommittedFiles reports whether the job's uncommitted output files must be kept, so that the job can continue
// or be retried.
func (s *StoredJob) KeepsUncommittedFiles() bool {
	return !s.job.Phase.HasEnded() || keepsUncommittedFilesForRetry(s.job)
}

// SinkAndRetryNumber returns the job's sink and its retry number. Together they identify the job's uncommitted output.
func (s *StoredJob) SinkAndRetryNumber() (*pb.Sink, uint32) {
	return wire.DecodeSpec(s.job.EncodedSpec).GetSink(), s.job.RetryNumber()
}

// SizeBytes returns the total size of the job's objects in the store. It doesn't count the logs of the job's programs.
func (s *StoredJob) SizeBytes() int64 { return s.job.StoredBytes() }

// DiscardRetryData drops the data that only a retry needs: the finished batches and the environment variables. The next
// Save deletes that data from the store.
func (s *StoredJob) DiscardRetryData(ctx context.Context, keepsResult bool) error {
	s.job.EndAndDiscardProgress(keepsResult)
	// The hashes cover the variables, so they would confirm a guess at a forgotten secret.
	s.job.Settings.RequestHash = 0
	for _, key := range s.ledgerState.SubmissionKeys {
		key.RequestHash = 0
	}
	return eraseEnvVariables(ctx, s.store, s.job)
}

// Save saves the job in a store. It writes a log that consists of one snapshot, and the objects that the job
// needs. The store must be empty, or be the job's own store. If the process dies during Save, the store has
// either the old state or the new state.
func (s *StoredJob) Save(ctx context.Context, to store.Store) error {
	// Skip one entry number, because an entry with that number may exist although its write was never
	// acknowledged.
	s.logPosition.Number += 2
	snapshot := &consensus.Snapshot{Cursor: s.logPosition, State: s.ledgerState.EncodeSnapshot()}

	needed := map[string]bool{snapshot.SnapshotRef().ObjectName(): true}
	for o := range s.job.NeededObjects() {
		needed[o.GetObject()] = true
	}
	isUnneeded := func(o store.Object) bool {
		return !needed[o.Name] && !strings.HasPrefix(o.Name, jobdata.ProgramLogPrefix(uint64(s.job.ID)))
	}

	// Write the snapshot after the objects that it needs, and delete nothing until the snapshot exists.
	isOwnStore := to == s.store
	if !isOwnStore {
		if err := copyObjects(ctx, to, s.store, isUnneeded); err != nil {
			return err
		}
	}
	if err := to.Create(ctx, snapshot.SnapshotRef().ObjectName(), snapshot.Encode()); err != nil {
		return err
	}
	if !isOwnStore {
		return nil
	}
	return errors.Join(
		store.DeleteIf(ctx, to, consensus.ObjectPrefix, isUnneeded),
		store.DeleteIf(ctx, to, jobdata.RootPrefix, isUnneeded),
	)
}

// copyObjects copies the jobs' objects between two stores, except those for which shouldSkip returns true.
func copyObjects(ctx context.Context, to, from store.Store, shouldSkip func(store.Object) bool) error {
	for o, err := range from.List(ctx, jobdata.RootPrefix, "") {
		if err != nil {
			return err
		}
		if shouldSkip(o) {
			continue
		}
		if err := copyObject(ctx, to, from, o.Name); err != nil {
			return fmt.Errorf("copy the job's objects: %w", err)
		}
	}
	return nil
}

func copyObject(ctx context.Context, to, from store.Store, name string) error {
	content, err := from.Read(ctx, name, 0, -1)
	if err != nil {
		return err
	}
	return errors.Join(to.Create(ctx, name, content), content.Close())
}
