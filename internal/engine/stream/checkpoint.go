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
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// progress records how far a stream has processed its input. Checkpoints and committed offsets store it as JSON, so its field
// names must not change.
type progress struct {
	// Name identifies a checkpoint uniquely.
	Name string `json:"Name"`
	// Job is the ID of the job that started building the stream's state. Plan is a digest of the steps that build
	// the state.
	Job  string `json:"Job"`
	Plan string `json:"Plan"`
	// Spec identifies the source, stages and sink of the job that last owned the sink.
	Spec string `json:"Spec,omitempty"`
	// Window identifies the length and origin of the windows.
	Window string `json:"Window,omitempty"`
	// Inherited is set if this job replaces another job. It identifies the last committed offsets of the old job that this
	// progress takes into account.
	Inherited string `json:"Inherited,omitempty"`
	// Epoch counts the epochs so far.
	Epoch uint64
	// Positions has the position of the next record in each fragment.
	Positions sources.Positions
	// Early lists the records beyond Positions whose results have already been written. Only an unordered stream
	// writes results ahead of its positions.
	Early []early `json:"Early,omitempty"`
	// Missing maps each deleted file to the Unix time at which it disappeared. Committed offsets omit it.
	Missing map[string]int64 `json:"Missing,omitempty"`
	// Known describes the files that appear in Positions.
	sources.Known
	// Commits counts the sink's commits. Bookmark is the ID of the bookmark that the last commit belongs to.
	Commits  uint64 `json:"Commits"`
	Bookmark string `json:",omitempty"`
	// HasState is true if the stream has state. Such a stream must rebuild its state after a crash, by replaying
	// the input between the checkpoint and the sink's committed offsets.
	HasState bool `json:",omitempty"`
	// PerKey is true if a function has a state for each key. Changes is the latest object with changes of these
	// states, and Watched is the time up to which keys may expire; see state_perkey.go.
	PerKey  bool             `json:"PerKey,omitempty"`
	Changes bookmark.Changes `json:"Changes,omitzero"`
	Watched time.Duration    `json:"Watched,omitempty"`
	// Clock holds the watermarks of the fragments that are not idle. Committed offsets omit it.
	Clock *clock.Clock `json:"Clock,omitempty"`
	// Tables describes the table snapshots that are stored in a checkpoint. Committed offsets omit it.
	Tables map[string]*snapshot `json:",omitempty"`
	// Types are the column types of the state. Only the first line of a checkpoint has them.
	Types []string `json:"Types,omitempty"`
	// Grown lists the input's columns if a new schema has changed them since the plan was made. Only the first
	// line of a checkpoint has this field.
	Grown []*workpb.Column `json:"Grown,omitempty"`
	// PendingRows is the number of state rows that belong to groups whose last change is not written yet. These
	// rows come first in a checkpoint.
	PendingRows int64 `json:",omitempty"`
	// Ended is the boundary of the closed windows: all windows that start before this time are closed.
	Ended clock.Micros `json:"Ended"`
	// Since is the earliest window start that the stream computes. Earlier windows are left out.
	Since clock.Micros `json:"Since"`
	// Over means that the input has ended, and all results are written.
	Over bool `json:"Over,omitempty"`
	// Passed is true once any record has gone through the steps without an error. Failed counts the bad records
	// until then.
	Passed bool  `json:"Passed,omitempty"`
	Failed int64 `json:"Failed,omitempty"`
	// SoleWriter is true once the job that this job replaces has stopped writing results.
	SoleWriter bool `json:"SoleWriter,omitempty"`
	// Sink holds the sink's own state. Only a webhook has such state: its alerts.
	Sink json.RawMessage `json:"Sink,omitempty"`
}

// adopt makes the driver continue after the sink's last committed offsets, which are given in data. The results up to them
// are already written, so the driver must bring its state up to the offsets without writing the results again.
func (d *driver) adopt(ctx context.Context, data []byte) error {
	if len(data) == 0 {
		// The sink has no committed offsets, so continue from the progress in the replaced job's checkpoint.
		if d.replacedProgress != nil {
			return d.inherit(ctx, &committedOffsets{progress: *d.replacedProgress})
		}
		return nil
	}
	m, err := decodeOffsets(data)
	if err != nil {
		return fmt.Errorf("read the sink's progress: %w", err)
	}
	m.SoleWriter = m.SoleWriter && m.By == d.job.GetJobId()
	switch {
	case m.Job != d.Job && m.PerKey && d.logsChanges():
		return errOtherStates()
	case m.Job != d.Job:
		return d.inherit(ctx, m)
	case m.Epoch <= d.Epoch:
	case d.perKey != nil:
		return d.applyChanges(ctx, m)
	case d.kept == nil || m.Over: // there is no state to rebuild
		d.progress = m.progress
	case m.After > d.Epoch:
		return fmt.Errorf("the results are at epoch %d, but the window history begins at %d, after the checkpoint at %d", m.Epoch, m.After, d.Epoch)
	default:
		d.catchUpTo = m
	}
	return nil
}

// checkpoint is a checkpoint that is being read. The stored form is a line of JSON with the progress, then the
// snapshots of the tables, and then the state (see kept.freeze, and keystate.Table.WriteAll).
type checkpoint struct {
	head *progress
	rest *bufio.Reader
}

// readCheckpoint decodes only a checkpoint's progress, and leaves the rest unread. The rest isn't needed if the
// driver of the previous lease is reused, because that driver already has the state.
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
func (d *driver) load(ctx context.Context, from *checkpoint) error {
	if from == nil {
		return nil
	}
	d.missing = from.head.Missing
	fits := from.head.fits(d.plan, d.specDigest())
	sameTypes := slices.Equal(from.head.Types, keptTypes(d.plan))
	from.head.Types = nil
	from.head.Grown = nil
	// --since applies only when this job replaces a running job. A job that just continues a bookmark ignores it.
	restarts := d.plan.Since != nil && d.prepares()
	if d.first && (!fits || restarts) { // the earlier job's state can't be reused, so don't load it
		d.Sink = from.head.Sink
		d.replacedProgress = from.head
		return nil
	}
	d.progress = *from.head
	d.SoleWriter = d.SoleWriter && !d.first
	if d.Clock != nil {
		d.Clock.Late = d.clock.Late
		d.Clock.Idle = d.clock.Idle
		d.Clock.Patient = d.clock.Patient
		d.clock = d.Clock
	}
	if d.perKey != nil {
		return d.loadStates(from.rest)
	}
	if d.kept == nil {
		return nil
	}
	if err := d.tables.load(from.head.Tables, from.rest); err != nil {
		return fmt.Errorf("read a checkpoint: %w", err)
	}
	if d.kept.seen != nil {
		if err := d.kept.seen.Load(from.rest); err != nil {
			return fmt.Errorf("read a checkpoint: %w", err)
		}
	}
	for batch, err := range format.ArrowRecords(from.rest) {
		if err != nil {
			return fmt.Errorf("read a checkpoint: %w", err)
		}
		add := d.kept.addWritten
		if d.kept.rows < from.head.PendingRows {
			add = d.kept.add
		}
		if sameTypes {
			err = add(ctx, []arrow.RecordBatch{batch})
		} else {
			err = d.kept.addCast(ctx, batch, add)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// forgetAfter is how long the stream remembers its position in a deleted file. The file may come back, for example
// after a failed mount. Without the position, it would then be read twice.
const forgetAfter = 24 * time.Hour

// forgetDeleted drops the positions of files that have been gone for forgetAfter.
func (d *driver) forgetDeleted(now time.Time) {
	deleted, known := d.buffer.Deleted(d.Positions)
	if !known || d.catchUpTo != nil {
		return
	}
	missing := map[string]int64{}
	for _, fragment := range deleted {
		if since := cmp.Or(d.missing[fragment], now.Unix()); now.Sub(time.Unix(since, 0)) < forgetAfter {
			missing[fragment] = since
			continue
		}
		delete(d.Positions, fragment)
		delete(d.moved, fragment)
		d.buffer.Forget(fragment)
	}
	d.missing = missing
}

// After a crash, a new driver repeats all work since the last checkpoint. To limit the repeated work, a lease may
// end as early as shortLease. It does so if its steps have worked for at least muchWork, and if writing a
// checkpoint is cheap.
const (
	shortLease = 2 * time.Second
	muchWork   = time.Second
	// smallState and smallTables define a cheap checkpoint. Its state has at most smallState rows, and its table
	// snapshots have at most smallTables bytes.
	smallState  = 50_000
	smallTables = 1 << 20
)

// savesCheaply reports whether writing a checkpoint is cheap. That is the case if the state is small, and if the
// checkpoint would not force the sink to write a result file.
func (d *driver) savesCheaply() bool {
	if d.kept == nil || d.gathers() {
		return false
	}
	tables := int64(0)
	for _, s := range d.tables.snapshots {
		tables += s.Bytes
	}
	return d.kept.size() <= smallState && tables <= smallTables
}

// worthSaving reports whether the lease should end early with a checkpoint, so that a replay after a crash stays
// short.
func (l *lease) worthSaving(now time.Time) bool {
	return now.Sub(l.started) >= shortLease && l.work >= muchWork && l.savesCheaply()
}

// forgetEnds trims k.ends, the history of when windows were closed, to the entries that a replay may still need. A
// replay may start from the previous checkpoint. If leases are short, it may start from an even earlier
// checkpoint, because a replacement job takes time to prepare.
func (d *driver) forgetEnds(now time.Time) {
	if now.Sub(d.savedAt) >= d.every {
		d.ends = endsAfter(d.ends, d.saved)
		d.since = d.saved
		d.saved = d.Epoch
		d.savedAt = now
	}
}

// save writes a checkpoint for the next lease.
func (d *driver) save(ctx context.Context, to io.Writer) error {
	write, err := d.beginSave(ctx, to)
	if err != nil {
		return err
	}
	return write(to)
}

// beginSave writes a checkpoint's progress and tables. It returns a function that writes the state.
func (d *driver) beginSave(ctx context.Context, to io.Writer) (frozen, error) {
	err := d.flush(ctx)
	if err == nil {
		err = d.saveChanges(ctx)
	}
	if d.alerter != nil && err == nil {
		d.Sink, err = d.alerter.Remember()
	}
	if err == nil {
		d.PendingRows, err = d.kept.pendingRows(ctx)
	}
	if err != nil {
		return nil, err
	}
	d.forgetDeleted(time.Now())
	d.Name = rand.Text()
	d.Clock = d.clock
	d.Missing = d.missing
	d.Known = d.buffer.Known(d.Positions)
	d.Tables = d.tables.snapshots
	head := d.progress
	head.Types = keptTypes(d.plan)
	head.Grown = d.grown
	line, err := json.Marshal(&head)
	if err != nil {
		return nil, err
	}
	if _, err := to.Write(append(line, '\n')); err != nil {
		return nil, err
	}
	d.forgetEnds(time.Now())
	if d.perKey != nil {
		return d.perKey.states.WriteAll, nil
	}
	if d.kept == nil {
		return func(io.Writer) error { return nil }, nil
	}
	if err := d.tables.save(to); err != nil {
		return nil, err
	}
	return d.kept.freeze(ctx)
}
