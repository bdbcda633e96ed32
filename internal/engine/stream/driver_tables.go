package stream

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A replay must put each record into the same group as the first run did, or the sink would count the record
// twice. A table that changes in between could break this. So if a stream has state, its steps read snapshots of
// their tables, and checkpoints store these snapshots. No result may depend on a snapshot until a checkpoint has
// saved that snapshot.

// tablesPause is the minimum time between two refreshes of the table snapshots, because each refresh costs a
// checkpoint.
const tablesPause = 2 * time.Second

// mostTableBytes limits the size of a table snapshot, because the snapshot is kept in memory and written at each
// checkpoint. Tests lower the limit.
var mostTableBytes = 64 << 20

var errLargeTable = errors.New("the table is too large for a checkpoint")

// snapshot is a copy of a table's content at one moment. Checkpoints store its exported fields by name.
type snapshot struct {
	// Version identifies the files that were read last, whether or not the read succeeded.
	Version string
	// Columns and Rows describe the content.
	Columns []*workpb.Column
	Rows    int64
	// Bytes is the length of the content.
	Bytes int64
	// TooLarge is true if the table exceeded mostTableBytes. The snapshot then has no content, and the steps read
	// the table's files directly.
	TooLarge bool `json:",omitempty"`

	content []byte
	hashing sync.Once
	hash    string // see identity
}

// tables holds the snapshots of a stream's tables. It is empty if the stream has no state.
type tables struct {
	deps      Deps
	readers   map[string]tableReader // by tableKey
	snapshots map[string]*snapshot   // by tableKey

	unsaved     bool      // no checkpoint has the snapshots yet
	unpublished bool      // the bookmark may lack the snapshots
	stale       bool      // the files have changed, but the refresh must wait for running bundles
	unused      bool      // no epoch has run since the snapshots changed
	checked     bool      // the files were compared with the snapshots at least once
	notBefore   time.Time // the earliest time of the next comparison
}

// tableReader is a table, and one of the steps that read it.
type tableReader struct {
	step  *workpb.Step
	table *workpb.Table
}

// tableKey returns the key of a table's snapshot. The key also depends on the step, because queries, programs and
// functions each need the table in a different form.
func tableKey(step *workpb.Step, t *workpb.Table) string {
	switch {
	case step.GetSql() != nil:
		return "query/" + t.GetName()
	case step.GetCommand() != nil:
		return "program/" + t.GetName()
	}
	return "function/" + t.GetName()
}

func tablesOf(step *workpb.Step) []*workpb.Table {
	return slices.Concat(step.GetSql().GetTables(), step.GetTables())
}

// makeStep creates a step that reads its tables from snapshots instead of from files.
func (ts *tables) makeStep(planned *workpb.Step) (processor.Step, error) {
	made, err := ts.deps.Make(planned) // fails if this worker can't run the step
	if err != nil || len(tablesOf(planned)) == 0 {
		return made, err
	}
	for _, t := range tablesOf(planned) {
		ts.readers[tableKey(planned, t)] = tableReader{planned, t}
	}
	return &snapshotStep{Step: made, planned: planned, tables: ts}, nil
}

// complete reads the tables that have no snapshot yet, and drops the snapshots that no step reads.
func (ts *tables) complete(ctx context.Context, a *processor.Attempt) error {
	maps.DeleteFunc(ts.snapshots, func(key string, _ *snapshot) bool { return ts.readers[key].table == nil })
	for key, r := range ts.readers {
		if ts.snapshots[key] == nil {
			if err := ts.read(ctx, a, key, ts.version(ctx, r.table)); err != nil {
				return err
			}
		}
	}
	return nil
}

// refresh reads the tables whose files have changed. A table that can't be read keeps its snapshot.
func (ts *tables) refresh(ctx context.Context, a *processor.Attempt) {
	for key, r := range ts.readers {
		old, version := ts.snapshots[key], ts.newVersion(ctx, key)
		if version == "" {
			continue
		}
		if err := ts.read(ctx, a, key, version); err != nil && ctx.Err() == nil {
			old.Version = version
			if a.Log != nil {
				a.Log(fmt.Appendf(nil, "the table %s keeps its old rows, because it can't be read now: %v\n", r.table.GetName(), err))
			}
		}
	}
	ts.checked = true
	ts.stale = false
}

// newVersion returns the current version of a table's files if the snapshot is out of date, and otherwise "". A
// table that a user's program or function reads is checked only once, because every change would restart the
// program's process.
func (ts *tables) newVersion(ctx context.Context, key string) string {
	r := ts.readers[key]
	if ts.checked && r.step.GetSql() == nil {
		return ""
	}
	if version := ts.version(ctx, r.table); version != ts.snapshots[key].Version {
		return version
	}
	return ""
}

// version returns a string that identifies a table's current files and columns. The string is empty if the files
// can't be listed.
func (ts *tables) version(ctx context.Context, t *workpb.Table) string {
	_, files, err := source.OpenTable(ctx, t, source.Options{Roots: ts.deps.Roots})
	if err != nil {
		return ""
	}
	return files + "/" + digest(&workpb.Table{Source: t.GetSource(), Columns: t.GetColumns()})
}

// read reads a table's files, and stores the content as the new snapshot for key.
func (ts *tables) read(ctx context.Context, a *processor.Attempt, key, version string) (err error) {
	r := ts.readers[key]
	content := &packed{}
	quiet := *a
	quiet.Read = func(int64, int64) {}
	if r.step.GetSql() != nil {
		err = ts.query(ctx, &quiet, r.table, content)
	} else {
		err = ts.deps.SnapshotTable(ctx, &quiet, r.step, r.table, content)
	}
	switch {
	case content.full:
		ts.snapshots[key] = &snapshot{Version: version, TooLarge: true}
		if a.Log != nil {
			a.Log(fmt.Appendf(nil, "the table %s is too large for checkpoints: if it changes before a replay, records may count twice\n", r.table.GetName()))
		}
	case err != nil:
		return err
	default:
		ts.snapshots[key] = &snapshot{
			Version: version,
			Columns: r.table.GetColumns(),
			Rows:    content.rows,
			Bytes:   int64(len(content.bytes)),
			content: content.bytes,
		}
	}
	ts.unsaved = true
	ts.unused = true
	return nil
}

// query writes a table's records to the given output, in the form in which an SQL query reads them.
func (ts *tables) query(ctx context.Context, a *processor.Attempt, t *workpb.Table, to processor.Output) error {
	all := &workpb.SqlStep{Query: "FROM " + duckdb.QuoteName(t.GetName()), Columns: format.LineColumns()[:1], Result: t.GetColumns(), Tables: []*workpb.Table{t}}
	step, err := ts.deps.Make(&workpb.Step{Processor: &workpb.Step_Sql{Sql: all}})
	if err != nil {
		return err
	}
	return errors.Join(step.Run(ctx, a, processor.Input{}, to), step.Close())
}

// packed is an output that stores bytes unchanged, and stores records as a compressed Arrow stream.
type packed struct {
	bytes  []byte
	stream *ipc.Writer
	rows   int64
	full   bool // a write was refused because it would exceed mostTableBytes
}

// Write appends bytes.
func (p *packed) Write(data []byte) (int, error) {
	p.full = p.full || len(p.bytes)+len(data) > mostTableBytes
	if p.full {
		return 0, errLargeTable
	}
	p.bytes = append(p.bytes, data...)
	return len(data), nil
}

// WriteRecords appends records.
func (p *packed) WriteRecords(batch arrow.RecordBatch) error {
	if p.stream == nil {
		p.stream = ipc.NewWriter(p, ipc.WithSchema(batch.Schema()), ipc.WithZstd())
	}
	p.rows += batch.NumRows()
	return p.stream.Write(batch)
}

// save writes the snapshots' contents, in the order of their keys.
func (ts *tables) save(to io.Writer) error {
	for _, key := range slices.Sorted(maps.Keys(ts.snapshots)) {
		if _, err := to.Write(ts.snapshots[key].content); err != nil {
			return err
		}
	}
	ts.unsaved, ts.unpublished = false, ts.unsaved
	return nil
}

// load reverses save.
func (ts *tables) load(heads map[string]*snapshot, from io.Reader) error {
	ts.unpublished = len(heads) > 0
	for _, key := range slices.Sorted(maps.Keys(heads)) {
		var content bytes.Buffer
		if heads[key] == nil {
			return fmt.Errorf("the table %s has no description", key)
		}
		if _, err := io.CopyN(&content, from, heads[key].Bytes); err != nil {
			return err
		}
		heads[key].content = content.Bytes()
		ts.snapshots[key] = heads[key]
	}
	return nil
}

// tablesReady reports whether a bundle may be cut with the current table snapshots. If a table's files have
// changed, it returns false until no bundle is running, and then reads the files. The lease must then end with a
// checkpoint. If results are being collected for a file, the refresh is put off until the next lease, because the
// checkpoint would write that file early.
func (l *lease) tablesReady(now time.Time) bool {
	if l.saving { // don't refresh now, because a refresh needs a new checkpoint
		return true
	}
	// Don't wait for the queue to drain during an outage. It drains only after a later record has succeeded.
	if l.crew.queue.Outage().Records > 0 {
		return true
	}
	ts := l.tables
	if ts.unused {
		ts.unused = false
		ts.notBefore = now.Add(tablesPause)
	}
	if len(ts.readers) == 0 || now.Before(ts.notBefore) && !ts.stale {
		return true
	}
	if !l.crew.queue.Drained() {
		for key := range ts.readers {
			ts.stale = ts.stale || ts.newVersion(l.ctx, key) != ""
		}
		ts.notBefore = now.Add(min(l.pace.Ceiling, tablesPause))
		return !ts.stale || !l.waiting.Empty() && now.Before(l.until)
	}
	if !l.waiting.Empty() {
		return true
	}
	ts.refresh(l.ctx, l.a)
	if ts.unsaved {
		l.Epoch++
		l.ends = append(l.ends, end{Epoch: l.Epoch, Positions: l.moved, Ended: l.Ended, NewTables: true})
		l.moved = sources.Positions{}
	}
	return !ts.unsaved
}

// snapshotStep runs a step with the current snapshots of its tables.
type snapshotStep struct {
	processor.Step
	planned *workpb.Step
	tables  *tables

	lock  sync.Mutex  // bundles may run concurrently, but not while the snapshots change
	used  []*snapshot // the snapshots with which Step was made
	reads []processor.Read
}

// Run runs the wrapped step. If a snapshot has changed since the step was created, Run first creates the step
// again.
func (s *snapshotStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if err := s.update(); err != nil {
		return err
	}
	own := *a
	own.Reads = s.reads
	return s.Step.Run(ctx, &own, in, out)
}

func (s *snapshotStep) update() error {
	s.lock.Lock()
	defer s.lock.Unlock()
	var current []*snapshot
	for _, t := range tablesOf(s.planned) {
		current = append(current, s.tables.snapshots[tableKey(s.planned, t)])
	}
	if slices.Equal(current, s.used) {
		return nil
	}
	return s.use(current)
}

// use replaces the step with a new step that reads the snapshots as if they were the outputs of an earlier stage.
func (s *snapshotStep) use(snapshots []*snapshot) error {
	step := proto.CloneOf(s.planned)
	var reads []processor.Read
	for i, t := range tablesOf(step) {
		if snapshots[i].TooLarge {
			continue
		}
		t.OfStages = true
		t.Reloads = false
		t.Columns = snapshots[i].Columns
		content := snapshots[i].content
		reads = append(reads, processor.Read{Table: t.GetName(), Broadcast: "snapshot " + snapshots[i].identity(), Parts: []processor.Part{{
			Rows:    snapshots[i].Rows,
			Open:    func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(content)), nil },
			Records: func(context.Context) processor.Records { return format.ArrowRecords(bytes.NewReader(content)) },
		}}})
	}
	made, err := s.tables.deps.Make(step)
	if err != nil {
		return err
	}
	old := s.Step
	s.Step = made
	s.used = snapshots
	s.reads = reads
	return old.Close()
}
