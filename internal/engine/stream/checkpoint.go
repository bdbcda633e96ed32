package stream

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// This file writes and restores checkpoints. A checkpoint consists of:
//
//  1. a line of JSON with the progress;
//  2. the snapshots of the lookup tables;
//  3. the state: either a query's (queryState.snapshot) or a function's (keystate.Table.WriteAll).
//
// Buffered results are committed before a checkpoint is written, so the sink is never behind the checkpoint, but it is
// often ahead. So a new driver calls restoreCheckpoint first, and then resumeFromOffsets to catch up with the sink.

// progress records how far a stream has processed its input. Checkpoints and committed offsets store it as JSON, so its
// JSON names must not change.
type progress struct {
	// CheckpointID identifies a checkpoint uniquely.
	CheckpointID string `json:"Name"`
	// StateJobID is the ID of the job that started building the stream's state. StateDigest is a digest of the steps
	// that build the state.
	StateJobID  string `json:"Job"`
	StateDigest string `json:"Plan"`
	// SpecDigest identifies the source, stages and sink of the job that last owned the sink.
	SpecDigest string `json:"Spec,omitempty"`
	// WindowDigest identifies the length and origin of the windows.
	WindowDigest string `json:"Window,omitempty"`
	// InheritedOffsetsID is set if this job replaces another job. It identifies the last committed offsets of the old
	// job that this progress takes into account.
	InheritedOffsetsID string `json:"Inherited,omitempty"`
	// Epoch counts the epochs so far.
	Epoch uint64
	// Positions has the position of the next record in each fragment.
	Positions sources.Positions
	// OutOfOrderRanges lists the records beyond Positions whose results have already been written. Only an unordered
	// stream writes results ahead of its positions.
	OutOfOrderRanges []outOfOrderRange `json:"Early,omitempty"`
	// FileDeletedAt maps each deleted file to the Unix time at which it disappeared. Committed offsets omit it.
	FileDeletedAt map[string]int64 `json:"Missing,omitempty"`
	// KnownFiles describes the files that appear in Positions.
	sources.KnownFiles
	// Producers has the states that the producers of appended input have at Positions.
	Producers map[string]sources.ProducerState `json:",omitempty"`
	// CommitCount counts the sink's commits. Bookmark is the ID of the bookmark that the last commit belongs to.
	CommitCount uint64 `json:"Commits"`
	Bookmark    string `json:",omitempty"`
	// HasState is true if the stream has state. Such a stream must rebuild its state after a crash, by replaying
	// the input between the checkpoint and the sink's committed offsets.
	HasState bool `json:",omitempty"`
	// HasKeyedState is true if a function has a state for each key. LatestChangelog is the latest object with changes
	// of these states, and AppliedTTLClock is the time up to which keys may expire; see state_perkey.go.
	HasKeyedState   bool                     `json:"PerKey,omitempty"`
	LatestChangelog bookmark.StateChangesRef `json:"Changes,omitzero"`
	AppliedTTLClock time.Duration            `json:"Watched,omitempty"`
	// LatestDeadLetters is the latest object in the log of dead letters; see checkpoint_dead_letters.go.
	LatestDeadLetters deadLetterLogRef `json:"DeadLetters,omitzero"`
	// SavedWatermarks holds the watermarks of the fragments that are not idle. Committed offsets omit it.
	SavedWatermarks *watermark.Tracker `json:"Clock,omitempty"`
	// Tables describes the table snapshots that are stored in a checkpoint. Committed offsets omit it.
	Tables map[string]*tableSnapshot `json:",omitempty"`
	// StateTypes are the column types of the state. Only the first line of a checkpoint has them.
	StateTypes []string `json:"Types,omitempty"`
	// EvolvedColumns lists the input's columns if they have grown since the plan was made. Only the first line of a
	// checkpoint has this field.
	EvolvedColumns []*workpb.Column `json:"Grown,omitempty"`
	// ReadsExactly is missing if the writer predates growing columns. Such a driver ignored unknown fields, and stored
	// any value in a column of text, so a replay of its input must do the same.
	ReadsExactly bool `json:"Exact,omitempty"`
	// FieldsBeyondDouble lists the fields of the result in which a typed output has an integer that a DOUBLE would round.
	FieldsBeyondDouble []string `json:"LongIntegers,omitempty"`
	// PendingRows is the number of state rows that belong to groups whose last change is not written yet. These
	// rows come first in a checkpoint.
	PendingRows int64 `json:",omitempty"`
	// WindowsClosedBefore is the boundary of the closed windows: all windows that start before this time are closed.
	WindowsClosedBefore watermark.UnixMicros `json:"Ended"`
	// MinWindowStart is the earliest window start that the stream computes. Earlier windows are left out.
	MinWindowStart watermark.UnixMicros `json:"Since"`
	// IsFinished means that the input has ended, and all results are written.
	IsFinished bool `json:"Over,omitempty"`
	// AnyRecordPassed is true once any record has gone through the steps without an error. InitialBadRecords counts the
	// bad records until then.
	AnyRecordPassed   bool  `json:"Passed,omitempty"`
	InitialBadRecords int64 `json:"Failed,omitempty"`
	// IsSoleWriter is true once the job that this job replaces has stopped writing results.
	IsSoleWriter bool `json:"SoleWriter,omitempty"`
	// SinkState holds the sink's own state. Only a webhook has such state: its alerts.
	SinkState json.RawMessage `json:"Sink,omitempty"`
}

// resumeFromOffsets makes the driver continue after the sink's last committed offsets, given in data. The results up to
// them are already written, so the driver must bring its state up to the offsets without writing them again.
func (d *driver) resumeFromOffsets(ctx context.Context, data []byte) error {
	if len(data) == 0 {
		// The sink has no committed offsets, so continue from the progress in the replaced job's checkpoint.
		if d.replacedJobProgress != nil {
			return d.resumeFromReplacedJob(ctx, &committedOffsets{progress: *d.replacedJobProgress})
		}
		return nil
	}

	offsets, err := decodeOffsets(data)
	if err != nil {
		return fmt.Errorf("read the sink's progress: %w", err)
	}
	offsets.IsSoleWriter = offsets.IsSoleWriter && offsets.WriterJobID == d.job.GetJobId()
	d.deadLetterLog.toRecover = offsets.LatestDeadLetters

	isFromOtherState := offsets.StateJobID != d.StateJobID
	switch {
	case isFromOtherState && offsets.HasKeyedState && d.usesChangelog(): // a function's states can't be rebuilt
		return errStateHistoryMismatch()
	case isFromOtherState:
		return d.resumeFromReplacedJob(ctx, offsets)
	case offsets.Epoch <= d.Epoch && offsets.CommitCount <= d.CommitCount: // nothing was committed after the checkpoint
	case d.statefulFunc != nil:
		d.reportLostDeadLetters(offsets)
		return d.replayChangelog(ctx, offsets)
	case d.state == nil || offsets.IsFinished: // there is no state to rebuild
		d.reportLostDeadLetters(offsets)
		d.progress = offsets.progress
	case offsets.Epoch <= d.Epoch: // the checkpoint is a late one from a driver that was replaced
		return processor.Fatal("the stream's checkpoint doesn't lead to the last results in its output, because two drivers ran at once: " +
			"start the stream over with --overwrite, or give it another output")
	case offsets.ClosesAfterEpoch > d.Epoch:
		return fmt.Errorf("the stream's checkpoint is too old to rebuild its windows: "+
			"its sequence number is %d, but the results at number %d need at least %d",
			d.Epoch, offsets.Epoch, offsets.ClosesAfterEpoch)
	default:
		d.replayTarget = offsets
	}
	return nil
}

// checkpointReader is a checkpoint whose progress has been decoded, and whose body is still unread.
type checkpointReader struct {
	progress *progress
	body     *bufio.Reader
}

// readCheckpoint decodes only a checkpoint's progress, and leaves the rest unread. The rest isn't needed if the
// driver of the previous lease is reused, because that driver already has the state.
func readCheckpoint(from io.Reader) (*checkpointReader, error) {
	c := &checkpointReader{progress: &progress{}, body: bufio.NewReader(from)}
	line, err := c.body.ReadBytes('\n')
	if err != nil {
		return nil, fmt.Errorf("read a checkpoint: %w", err)
	}
	if err := json.Unmarshal(line, c.progress); err != nil {
		return nil, fmt.Errorf("read a checkpoint: %w", err)
	}
	return c, nil
}

// restoreCheckpoint loads the progress and the state from a checkpoint, which may be nil. If the checkpoint comes from
// an earlier job whose state doesn't fit this plan, it only sets replacedJobProgress, and the state is rebuilt.
func (d *driver) restoreCheckpoint(ctx context.Context, from *checkpointReader) error {
	if from == nil {
		return nil
	}

	d.fileDeletedAt = from.progress.FileDeletedAt
	d.deadLetterLog.latest = from.progress.LatestDeadLetters
	isCompatible := from.progress.isStateCompatible(d.plan, d.specDigest())
	sameTypes := slices.Equal(from.progress.StateTypes, stateColumnTypes(d.plan))
	from.progress.StateTypes = nil
	from.progress.EvolvedColumns = nil
	// --since applies only when this job replaces a running job. A job that just continues a bookmark ignores it.
	restarts := d.plan.Since != nil && d.isPreparingTakeover()
	if d.startedInFirstLease && (!isCompatible || restarts) { // the earlier job's state can't be reused, so don't load it
		d.SinkState = from.progress.SinkState
		d.replacedJobProgress = from.progress
		return nil
	}

	d.progress = *from.progress
	if len(d.evolvedColumns) > 0 {
		d.StateDigest = stateDigest(d.plan)
	}
	d.IsSoleWriter = d.IsSoleWriter && !d.startedInFirstLease
	if d.SavedWatermarks != nil && d.SavedWatermarks.IsForLocalWindows == d.watermarks.IsForLocalWindows {
		d.SavedWatermarks.AllowedLateness = d.watermarks.AllowedLateness
		d.SavedWatermarks.IdleTimeout = d.watermarks.IdleTimeout
		d.SavedWatermarks.ExtendIdleForOldData = d.watermarks.ExtendIdleForOldData
		d.watermarks = d.SavedWatermarks
	}

	if d.statefulFunc != nil {
		return d.loadKeyedStates(from.body)
	}
	if d.state == nil {
		return nil
	}
	if err := d.lookupTables.readSnapshots(from.progress.Tables, from.body); err != nil {
		return fmt.Errorf("read a checkpoint: %w", err)
	}
	if d.state.distinctKeys != nil {
		if err := d.state.distinctKeys.Load(from.body); err != nil {
			return fmt.Errorf("read a checkpoint: %w", err)
		}
	}

	for batch, err := range format.ReadArrowRecords(from.body) {
		if err != nil {
			return fmt.Errorf("read a checkpoint: %w", err)
		}
		add := d.state.addWrittenRows
		if d.state.rowCount < from.progress.PendingRows { // the rows of pending groups come first
			add = d.state.addNewRows
		}
		if sameTypes {
			err = add(ctx, []arrow.RecordBatch{batch})
		} else {
			err = d.state.castAndAddRows(ctx, batch, add)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// deletedFileRetention is how long the stream remembers its position in a deleted file. The file may come back, for
// example after a failed mount. Without the position, it would then be read twice.
const deletedFileRetention = 24 * time.Hour

// forgetDeletedFiles drops the positions of files that have been gone for deletedFileRetention.
func (d *driver) forgetDeletedFiles(now time.Time) {
	deleted, known := d.inputBuffer.DeletedFiles(d.Positions)
	if !known || d.replayTarget != nil {
		return
	}
	deletedAt := map[string]int64{}
	for _, fragment := range deleted {
		since := cmp.Or(d.fileDeletedAt[fragment], now.Unix())
		if now.Sub(time.Unix(since, 0)) < deletedFileRetention {
			deletedAt[fragment] = since
			continue
		}
		delete(d.Positions, fragment)
		delete(d.positionsSinceLastClose, fragment)
		d.inputBuffer.ForgetFragment(fragment)
	}
	d.fileDeletedAt = deletedAt
}

// After a crash, a new driver repeats all work since the last checkpoint. To limit the repeated work, a lease may end
// as early as minLeaseLength. It does so if its steps have worked for at least minWorkToCheckpoint, and if writing a
// checkpoint is cheap.
const (
	minLeaseLength      = 2 * time.Second
	minWorkToCheckpoint = time.Second
	// A checkpoint is cheap if its state and its table snapshots are within these limits.
	cheapCheckpointRows       = 50_000
	cheapCheckpointTableBytes = 1 << 20
)

// isCheckpointCheap reports whether writing a checkpoint is cheap. That is the case if the state is small, and if the
// checkpoint would not force the sink to write a result file.
func (d *driver) isCheckpointCheap() bool {
	if d.state == nil || d.buffersResults() {
		return false
	}
	tableBytes := int64(0)
	for _, s := range d.lookupTables.snapshots {
		tableBytes += s.Bytes
	}
	return d.state.rowAndKeyCount() <= cheapCheckpointRows && tableBytes <= cheapCheckpointTableBytes
}

// shouldCheckpointEarly reports whether the lease should end early, to keep a replay after a crash short.
func (l *leasedDriver) shouldCheckpointEarly(now time.Time) bool {
	return now.Sub(l.leaseStartedAt) >= minLeaseLength && l.totalStepTime >= minWorkToCheckpoint && l.isCheckpointCheap()
}

// trimCloseHistory drops the window closes that no replay can need any more. A replay may start from the previous
// checkpoint, or from an even earlier one if leases are short, because a replacement job takes time to prepare. So it
// tracks two checkpoints that are at least a full checkpointInterval apart, and keeps the closes after the older one.
func (d *driver) trimCloseHistory(now time.Time) {
	if now.Sub(d.newerCheckpointAt) >= d.checkpointInterval {
		d.closeHistory = closesAfterEpoch(d.closeHistory, d.newerCheckpointEpoch)
		d.olderCheckpointEpoch = d.newerCheckpointEpoch
		d.newerCheckpointEpoch = d.Epoch
		d.newerCheckpointAt = now
	}
}

// writeCheckpoint writes a checkpoint for the next lease.
func (d *driver) writeCheckpoint(ctx context.Context, to io.Writer) error {
	write, err := d.beginCheckpoint(ctx, to)
	if err != nil {
		return err
	}
	return write(to)
}

// beginCheckpoint writes a checkpoint's progress and tables. It returns a function that writes the state.
func (d *driver) beginCheckpoint(ctx context.Context, to io.Writer) (stateSnapshotWriter, error) {
	if err := d.flushBufferedResults(ctx); err != nil {
		return nil, err
	}
	if err := d.writeChangelog(ctx); err != nil {
		return nil, err
	}

	// Bring the progress up to date.
	var err error
	if d.alerter != nil {
		d.SinkState, err = d.alerter.MarshalState()
		if err != nil {
			return nil, err
		}
	}
	d.PendingRows, err = d.state.countPendingRows(ctx)
	if err != nil {
		return nil, err
	}
	d.forgetDeletedFiles(time.Now())
	d.checkpointDeadLetterLog()
	d.CheckpointID = rand.Text()
	d.SavedWatermarks = d.watermarks
	d.FileDeletedAt = d.fileDeletedAt
	d.KnownFiles = d.inputBuffer.KnownFilesFor(d.Positions)
	d.Tables = d.lookupTables.snapshots

	header := d.progress
	header.StateTypes = stateColumnTypes(d.plan)
	header.EvolvedColumns = d.evolvedColumns
	header.ReadsExactly = d.replayTarget == nil || d.replayTarget.ReadsExactly
	line, err := json.Marshal(&header)
	if err != nil {
		return nil, err
	}
	if _, err := to.Write(append(line, '\n')); err != nil {
		return nil, err
	}
	d.trimCloseHistory(time.Now())

	if d.statefulFunc != nil {
		return d.statefulFunc.states.WriteAll, nil
	}
	if d.state == nil {
		return func(io.Writer) error { return nil }, nil
	}
	if err := d.lookupTables.writeSnapshots(to); err != nil {
		return nil, err
	}
	return d.state.snapshot(ctx)
}
