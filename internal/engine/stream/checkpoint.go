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
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// progress is how far a stream has come. Checkpoints and marks store its fields by name, as JSON.
type progress struct {
	// Name is unique to a checkpoint.
	Name string
	// Job is the ID of the job that began the state. Plan is a digest of the steps that build the state.
	Job, Plan string
	// Spec identifies the source, stages and sink of the job that last owned the sink.
	Spec string `json:",omitempty"`
	// Window identifies the length and origin of the windows.
	Window string `json:",omitempty"`
	// Inherited identifies the last mark of a replaced job that this progress includes.
	Inherited string `json:",omitempty"`
	// Epoch counts the epochs so far.
	Epoch uint64
	// Positions has the position of the next record in each fragment.
	Positions sources.Positions
	// Early lists the records beyond Positions whose results are already written.
	Early []early `json:",omitempty"`
	// Missing maps each deleted file to the Unix time at which it disappeared. Marks omit it.
	Missing map[string]int64 `json:",omitempty"`
	// Known describes the files that have positions.
	sources.Known
	// Commits counts the sink's commits. Bookmark is the ID of the bookmark that the last commit belongs to.
	Commits  uint64
	Bookmark string `json:",omitempty"`
	// HasState means that the stream has state, which a replay must rebuild between a checkpoint and a later mark.
	HasState bool `json:",omitempty"`
	// Clock holds the watermarks of the fragments that are not idle. Marks omit it.
	Clock *clock.Clock `json:",omitempty"`
	// Tables describe the snapshots that a checkpoint holds. Marks omit them.
	Tables map[string]*snapshot `json:",omitempty"`
	// Types are the column types of the state. Only the first line of a checkpoint has them.
	Types []string `json:",omitempty"`
	// Grown has the input's columns, if a schema has changed them since the plan was made. Only the first line of a
	// checkpoint has them.
	Grown []*workpb.Column `json:",omitempty"`
	// PendingRows is how many of a checkpoint's first rows belong to pending groups.
	PendingRows int64 `json:",omitempty"`
	// Ended is the boundary of the closed windows: all windows that start before this time are closed.
	Ended clock.Micros
	// Since is the time before which windows are left out.
	Since clock.Micros
	// Over means that the input has ended, and all results are written.
	Over bool `json:",omitempty"`
	// Passed is true once any record has gone through the steps without an error. Failed counts the bad records
	// until then.
	Passed bool  `json:",omitempty"`
	Failed int64 `json:",omitempty"`
	// SoleWriter means that the replaced job writes no more results.
	SoleWriter bool `json:",omitempty"`
	// Sink holds a webhook's alerts.
	Sink json.RawMessage `json:",omitempty"`
}

// adopt makes the keeper continue after the sink's last mark. The results up to the mark are already written, so the
// state must catch up without writing them again.
func (k *keeper) adopt(ctx context.Context, data []byte) error {
	if len(data) == 0 {
		if k.old != nil { // the replaced job's sink keeps no marks
			return k.inherit(ctx, &mark{progress: *k.old})
		}
		return nil
	}
	m, err := decodeMark(data)
	if err != nil {
		return fmt.Errorf("read the sink's progress: %w", err)
	}
	m.SoleWriter = m.SoleWriter && m.By == k.job.GetJobId()
	switch {
	case m.Job != k.Job:
		return k.inherit(ctx, m)
	case m.Epoch <= k.Epoch:
	case k.kept == nil || m.Over: // there is no state to rebuild
		k.progress = m.progress
	case m.After > k.Epoch:
		return fmt.Errorf("the results are at epoch %d, but the window history begins at %d, after the checkpoint at %d", m.Epoch, m.After, k.Epoch)
	default:
		k.ahead = m
	}
	return nil
}

// checkpoint is a line of JSON with the progress, followed by the snapshots of the tables, and by the
// state (see kept.freeze).
type checkpoint struct {
	head *progress
	rest *bufio.Reader
}

// readCheckpoint decodes only the progress, and leaves the rest unread, because a keeper that is reused from the
// previous lease already has the state.
func readCheckpoint(from io.Reader) (*checkpoint, error) {
	c := &checkpoint{head: &progress{}, rest: bufio.NewReader(from)}
	line, err := c.rest.ReadBytes('\n')
	if err == nil {
		err = json.Unmarshal(line, c.head)
	}
	if err != nil {
		return nil, fmt.Errorf("read a checkpoint: %w", err)
	}
	return c, nil
}

// load restores a checkpoint, which may be nil.
func (k *keeper) load(ctx context.Context, from *checkpoint) error {
	if from == nil {
		return nil
	}
	k.missing = from.head.Missing
	fits, sameTypes := from.head.fits(k.plan, k.specDigest()), slices.Equal(from.head.Types, keptTypes(k.plan))
	from.head.Types, from.head.Grown = nil, nil
	restarts := k.plan.Since != nil && k.prepares() // a stream that only continues ignores --since
	if k.first && (!fits || restarts) {             // the earlier job's state is of no use
		k.Sink, k.old = from.head.Sink, from.head
		return nil
	}
	k.progress = *from.head
	k.SoleWriter = k.SoleWriter && !k.first
	if k.Clock != nil {
		k.Clock.Late, k.Clock.Idle, k.Clock.Patient = k.clock.Late, k.clock.Idle, k.clock.Patient
		k.clock = k.Clock
	}
	if k.kept == nil {
		return nil
	}
	if err := k.tables.load(from.head.Tables, from.rest); err != nil {
		return fmt.Errorf("read a checkpoint: %w", err)
	}
	if k.kept.seen != nil {
		if err := k.kept.seen.Load(from.rest); err != nil {
			return fmt.Errorf("read a checkpoint: %w", err)
		}
	}
	for batch, err := range format.ArrowRecords(from.rest) {
		if err != nil {
			return fmt.Errorf("read a checkpoint: %w", err)
		}
		add := k.kept.addWritten
		if k.kept.rows < from.head.PendingRows {
			add = k.kept.add
		}
		if sameTypes {
			err = add(ctx, []arrow.RecordBatch{batch})
		} else {
			err = k.kept.addCast(ctx, batch, add)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// forgetAfter is how long the position of a deleted file is kept. The file may come back, as
// after a failed mount, and would be read twice without its position.
const forgetAfter = 24 * time.Hour

// forgetDeleted drops the positions of files that have been gone for forgetAfter.
func (k *keeper) forgetDeleted(now time.Time) {
	deleted, known := k.buffer.Deleted(k.Positions)
	if !known || k.ahead != nil {
		return
	}
	missing := map[string]int64{}
	for _, fragment := range deleted {
		if since := cmp.Or(k.missing[fragment], now.Unix()); now.Sub(time.Unix(since, 0)) < forgetAfter {
			missing[fragment] = since
			continue
		}
		delete(k.Positions, fragment)
		delete(k.moved, fragment)
		k.buffer.Forget(fragment)
	}
	k.missing = missing
}

// After a crash, a new keeper repeats all work since the last checkpoint. To limit that, a lease ends after shortLease
// if its steps have worked for at least muchWork, and a checkpoint is cheap.
const (
	shortLease = 2 * time.Second
	muchWork   = time.Second
	// smallState limits the rows of the state in a cheap checkpoint, and smallTables limits the bytes of its
	// tables.
	smallState  = 50_000
	smallTables = 1 << 20
)

// savesCheaply reports whether a checkpoint is cheap: the state is small, and the checkpoint would not write a
// file of results.
func (k *keeper) savesCheaply() bool {
	if k.kept == nil || k.gathers() {
		return false
	}
	tables := int64(0)
	for _, s := range k.tables.snapshots {
		tables += s.Bytes
	}
	return k.kept.size() <= smallState && tables <= smallTables
}

// worthSaving reports whether the lease ends early, to keep a replay short.
func (l *lease) worthSaving(now time.Time) bool {
	return now.Sub(l.started) >= shortLease && l.work >= muchWork && l.savesCheaply()
}

// forgetEnds drops the recorded window closes that no replay can need. A replay may still start from the previous
// checkpoint. If leases are short, it may start from an even earlier checkpoint, because a job that replaces this
// job takes time to prepare.
func (k *keeper) forgetEnds(now time.Time) {
	if now.Sub(k.savedAt) >= k.every {
		k.ends = endsAfter(k.ends, k.saved)
		k.since, k.saved, k.savedAt = k.saved, k.Epoch, now
	}
}

// save writes a checkpoint for the next lease.
func (k *keeper) save(ctx context.Context, to io.Writer) error {
	write, err := k.beginSave(ctx, to)
	if err != nil {
		return err
	}
	return write(to)
}

// beginSave writes a checkpoint's progress and tables. It returns a function that writes the state.
func (k *keeper) beginSave(ctx context.Context, to io.Writer) (frozen, error) {
	err := k.flush(ctx)
	if k.webhook != nil && err == nil {
		k.Sink, err = k.webhook.Remember()
	}
	if err == nil {
		k.PendingRows, err = k.kept.pendingRows(ctx)
	}
	if err != nil {
		return nil, err
	}
	k.forgetDeleted(time.Now())
	k.Name, k.Clock, k.Missing, k.Known = rand.Text(), k.clock, k.missing, k.buffer.Known(k.Positions)
	k.Tables = k.tables.snapshots
	head := k.progress
	head.Types, head.Grown = keptTypes(k.plan), k.grown
	line, err := json.Marshal(&head)
	if err != nil {
		return nil, err
	}
	if _, err := to.Write(append(line, '\n')); err != nil {
		return nil, err
	}
	k.forgetEnds(time.Now())
	if k.kept == nil {
		return func(io.Writer) error { return nil }, nil
	}
	if err := k.tables.save(to); err != nil {
		return nil, err
	}
	return k.kept.freeze(ctx)
}
