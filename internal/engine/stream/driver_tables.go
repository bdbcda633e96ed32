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
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file manages the lookup tables that a stream's steps read, for example in a join.
//
// A replay must put each record into the same group as the first run did, or the sink would count the record twice. A
// table that changes in between could break this. So if a stream has state, its steps read snapshots of their tables,
// and no result may depend on a snapshot until a checkpoint has saved it. A change of a table's files therefore goes
// through these stages, each with its flag in lookupTables:
//
//  1. isStale: the driver has noticed the change, and cuts no bundles until the running ones have finished.
//  2. needsCheckpoint: it has taken a new snapshot, and ends the lease with a checkpoint.
//  3. needsBookmarkCopy: the next lease waits until the bookmark has that checkpoint too, and then continues.

// minTableRefreshInterval is the minimum time between refreshes of the snapshots, because each costs a checkpoint.
const minTableRefreshInterval = 2 * time.Second

// maxTableSnapshotBytes limits the size of a table snapshot, because the snapshot is kept in memory and written at each
// checkpoint. Tests lower the limit.
var maxTableSnapshotBytes = 64 << 20

var errTableTooLarge = errors.New("the table is too large for a checkpoint")

// tableSnapshot is a copy of a table's content at one moment. Checkpoints store its exported fields by name.
type tableSnapshot struct {
	// Version identifies the files that were read last, whether or not the read succeeded.
	Version string
	// Columns and Rows describe the content.
	Columns []*workpb.Column
	Rows    int64
	// Bytes is the length of the content.
	Bytes int64
	// TooLarge is true if the table exceeded maxTableSnapshotBytes. The snapshot then has no content, and the steps
	// read the table's files directly.
	TooLarge bool `json:",omitempty"`

	content      []byte
	digestOnce   sync.Once
	cachedDigest string // see contentDigest
}

// lookupTables holds the snapshots of a stream's tables. It is empty if the stream has no state.
type lookupTables struct {
	deps       Deps
	references map[string]tableReference // by snapshotKey
	snapshots  map[string]*tableSnapshot // by snapshotKey

	needsCheckpoint      bool      // no checkpoint has the snapshots yet
	needsBookmarkCopy    bool      // the bookmark may lack the snapshots
	isStale              bool      // the files have changed, but the refresh must wait for running bundles
	isUnusedSinceRefresh bool      // no epoch has run since the snapshots changed
	hasCheckedFiles      bool      // the files were compared with the snapshots at least once
	nextCheckAt          time.Time // the earliest time of the next comparison
}

// tableReference is a table, and one of the steps that read it.
type tableReference struct {
	step  *workpb.Step
	table *workpb.Table
}

// snapshotKey returns the key of a table's snapshot. The key also depends on the step, because queries, programs and
// functions each need the table in a different format.
func snapshotKey(step *workpb.Step, t *workpb.Table) string {
	switch {
	case step.GetSql() != nil:
		return "query/" + t.GetName()
	case step.GetCommand() != nil:
		return "program/" + t.GetName()
	}
	return "function/" + t.GetName()
}

func tablesReadByStep(step *workpb.Step) []*workpb.Table {
	return slices.Concat(step.GetSql().GetTables(), step.GetTables())
}

// makeStep creates a step that reads its tables from snapshots instead of from files.
func (ts *lookupTables) makeStep(planned *workpb.Step) (processor.Step, error) {
	created, err := ts.deps.MakeStep(planned) // fails if this worker can't run the step
	if err != nil || len(tablesReadByStep(planned)) == 0 {
		return created, err
	}
	for _, t := range tablesReadByStep(planned) {
		ts.references[snapshotKey(planned, t)] = tableReference{planned, t}
	}
	return &snapshotStep{Step: created, plan: planned, tables: ts}, nil
}

// loadMissingSnapshots reads the tables that have no snapshot yet, and drops the snapshots that no step reads.
func (ts *lookupTables) loadMissingSnapshots(ctx context.Context, a *processor.Attempt) error {
	maps.DeleteFunc(ts.snapshots, func(key string, _ *tableSnapshot) bool { return ts.references[key].table == nil })
	for key, r := range ts.references {
		if ts.snapshots[key] == nil {
			if err := ts.takeSnapshot(ctx, a, key, ts.currentVersion(ctx, r.table)); err != nil {
				return err
			}
		}
	}
	return nil
}

// refresh reads the tables whose files have changed. A table that can't be read keeps its snapshot.
func (ts *lookupTables) refresh(ctx context.Context, a *processor.Attempt) {
	for key, r := range ts.references {
		old, version := ts.snapshots[key], ts.changedVersion(ctx, key)
		if version == "" {
			continue
		}
		if err := ts.takeSnapshot(ctx, a, key, version); err != nil && ctx.Err() == nil {
			old.Version = version
			if a.Log != nil {
				a.Log(fmt.Appendf(nil, "the table %s keeps its old rows, because it can't be read now: %v\n", r.table.GetName(), err))
			}
		}
	}
	ts.hasCheckedFiles = true
	ts.isStale = false
}

// changedVersion returns the current version of a table's files if the snapshot is out of date, and otherwise "". A
// table that a user's program or function reads is checked only once, because every change would restart its process.
func (ts *lookupTables) changedVersion(ctx context.Context, key string) string {
	r := ts.references[key]
	if ts.hasCheckedFiles && r.step.GetSql() == nil {
		return ""
	}
	if version := ts.currentVersion(ctx, r.table); version != ts.snapshots[key].Version {
		return version
	}
	return ""
}

// currentVersion returns a string that identifies a table's current files and columns, or "" if listing them fails.
func (ts *lookupTables) currentVersion(ctx context.Context, t *workpb.Table) string {
	_, files, err := source.OpenTable(ctx, t, source.Options{Roots: ts.deps.DataRoots})
	if err != nil {
		return ""
	}
	return files + "/" + protoDigest(&workpb.Table{Source: t.GetSource(), Columns: t.GetColumns()})
}

// takeSnapshot reads a table's files, and stores the content as the new snapshot for key.
func (ts *lookupTables) takeSnapshot(ctx context.Context, a *processor.Attempt, key, version string) (err error) {
	r := ts.references[key]
	content := &snapshotBuffer{}
	quiet := *a
	quiet.ReportRead = func(int64, int64) {}
	if r.step.GetSql() != nil {
		err = ts.scanWithSQL(ctx, &quiet, r.table, content)
	} else {
		err = ts.deps.SnapshotTable(ctx, &quiet, r.step, r.table, content)
	}

	switch {
	case content.exceededLimit:
		ts.snapshots[key] = &tableSnapshot{Version: version, TooLarge: true}
		if a.Log != nil {
			a.Log(fmt.Appendf(nil, "the table %s is too large for checkpoints: if it changes before a replay, records may count twice\n", r.table.GetName()))
		}
	case err != nil:
		return err
	default:
		ts.snapshots[key] = &tableSnapshot{
			Version: version,
			Columns: r.table.GetColumns(),
			Rows:    content.rowCount,
			Bytes:   int64(len(content.data)),
			content: content.data,
		}
	}
	ts.needsCheckpoint = true
	ts.isUnusedSinceRefresh = true
	return nil
}

// scanWithSQL writes a table's records to the given output, in the format in which an SQL query reads them.
func (ts *lookupTables) scanWithSQL(ctx context.Context, a *processor.Attempt, t *workpb.Table, to processor.Output) error {
	all := &workpb.SqlStep{
		Query:   "FROM " + duckdb.QuoteName(t.GetName()),
		Columns: format.LineColumns()[:1], // a placeholder: the query doesn't read the step's input
		Result:  t.GetColumns(), Tables: []*workpb.Table{t},
	}
	step, err := ts.deps.MakeStep(&workpb.Step{Processor: &workpb.Step_Sql{Sql: all}})
	if err != nil {
		return err
	}
	return errors.Join(step.Run(ctx, a, processor.Input{}, to), step.Close())
}

// snapshotBuffer is an output that stores bytes unchanged, and stores records as a compressed Arrow stream.
type snapshotBuffer struct {
	data          []byte
	arrowWriter   *ipc.Writer
	rowCount      int64
	exceededLimit bool // a write was refused because it would exceed maxTableSnapshotBytes
}

// Write appends bytes.
func (b *snapshotBuffer) Write(data []byte) (int, error) {
	b.exceededLimit = b.exceededLimit || len(b.data)+len(data) > maxTableSnapshotBytes
	if b.exceededLimit {
		return 0, errTableTooLarge
	}
	b.data = append(b.data, data...)
	return len(data), nil
}

// WriteRecords appends records.
func (b *snapshotBuffer) WriteRecords(batch arrow.RecordBatch) error {
	if b.arrowWriter == nil {
		b.arrowWriter = ipc.NewWriter(b, ipc.WithSchema(batch.Schema()), ipc.WithZstd())
	}
	b.rowCount += batch.NumRows()
	return b.arrowWriter.Write(batch)
}

// writeSnapshots writes the snapshots' contents to a checkpoint, in the order of their keys. If they are new, the
// bookmark needs them next.
func (ts *lookupTables) writeSnapshots(to io.Writer) error {
	for _, key := range slices.Sorted(maps.Keys(ts.snapshots)) {
		if _, err := to.Write(ts.snapshots[key].content); err != nil {
			return err
		}
	}
	ts.needsBookmarkCopy = ts.needsCheckpoint
	ts.needsCheckpoint = false
	return nil
}

// readSnapshots reads the contents that writeSnapshots has written. The headers come from the checkpoint's progress.
func (ts *lookupTables) readSnapshots(headers map[string]*tableSnapshot, from io.Reader) error {
	ts.needsBookmarkCopy = len(headers) > 0
	for _, key := range slices.Sorted(maps.Keys(headers)) {
		var content bytes.Buffer
		if headers[key] == nil {
			return fmt.Errorf("the saved copy of the joined table %s has no header", key)
		}
		if _, err := io.CopyN(&content, from, headers[key].Bytes); err != nil {
			return err
		}
		headers[key].content = content.Bytes()
		ts.snapshots[key] = headers[key]
	}
	return nil
}

// tableReadiness says whether a bundle may be cut with the current table snapshots.
type tableReadiness uint8

const (
	tablesReady           tableReadiness = iota
	tablesAwaitDrain                     // a table has changed, and is reloaded once the running bundles have finished
	tablesAwaitCheckpoint                // a table has been reloaded, so the lease must end with a checkpoint
)

// refreshTablesIfDue checks whether the tables' files have changed, and reloads them if no bundle is running. While
// results are being buffered for a file, the reload is put off until the next lease, which avoids writing that file
// early.
func (l *leasedDriver) refreshTablesIfDue(now time.Time) tableReadiness {
	// A refresh needs a checkpoint of its own, and an empty queue. During an outage, the queue drains only after a
	// later record has succeeded, so the driver must keep cutting bundles.
	if l.isCheckpointing || l.pool.queue.Outage().HeldRecords > 0 {
		return tablesReady
	}

	ts := l.lookupTables
	if ts.isUnusedSinceRefresh {
		ts.isUnusedSinceRefresh = false
		ts.nextCheckAt = now.Add(minTableRefreshInterval)
	}
	isCheckDue := ts.isStale || !now.Before(ts.nextCheckAt)
	if len(ts.references) == 0 || !isCheckDue {
		return tablesReady
	}

	// While bundles are running, only look for changes.
	if !l.pool.queue.IsDrained() {
		for key := range ts.references {
			ts.isStale = ts.isStale || ts.changedVersion(l.ctx, key) != ""
		}
		ts.nextCheckAt = now.Add(min(l.epochTuner.LatencyTarget, minTableRefreshInterval))
		isFillingFile := !l.bufferedResults.IsEmpty() && now.Before(l.leaseEndsAt)
		if ts.isStale && !isFillingFile {
			return tablesAwaitDrain
		}
		return tablesReady
	}

	if !l.bufferedResults.IsEmpty() {
		return tablesReady
	}
	ts.refresh(l.ctx, l.attempt)
	if !ts.needsCheckpoint {
		return tablesReady
	}
	l.addToCloseHistory(windowClose{IsTableRefresh: true})
	return tablesAwaitCheckpoint
}

// snapshotStep runs a step with the current snapshots of its tables.
type snapshotStep struct {
	processor.Step
	plan   *workpb.Step
	tables *lookupTables

	lock           sync.Mutex       // bundles may run concurrently, but not while the snapshots change
	snapshotsInUse []*tableSnapshot // the snapshots with which Step was made
	tableReads     []processor.UpstreamInput
}

// Run runs the wrapped step. If a snapshot has changed since the step was created, Run first rebuilds it.
func (s *snapshotStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if err := s.rebuildIfStale(); err != nil {
		return err
	}
	own := *a
	own.UpstreamInputs = s.tableReads
	return s.Step.Run(ctx, &own, in, out)
}

func (s *snapshotStep) rebuildIfStale() error {
	s.lock.Lock()
	defer s.lock.Unlock()
	var current []*tableSnapshot
	for _, t := range tablesReadByStep(s.plan) {
		current = append(current, s.tables.snapshots[snapshotKey(s.plan, t)])
	}
	if slices.Equal(current, s.snapshotsInUse) {
		return nil
	}
	return s.rebuildWithSnapshots(current)
}

// rebuildWithSnapshots replaces the step with one that reads the snapshots like the outputs of an earlier stage.
func (s *snapshotStep) rebuildWithSnapshots(snapshots []*tableSnapshot) error {
	step := proto.CloneOf(s.plan)
	var reads []processor.UpstreamInput
	for i, t := range tablesReadByStep(step) {
		if snapshots[i].TooLarge {
			continue
		}
		t.OfStages = true
		t.Reloads = false
		t.Columns = snapshots[i].Columns
		content := snapshots[i].content
		id := "snapshot " + snapshots[i].contentDigest()
		reads = append(reads, processor.UpstreamInput{TableName: t.GetName(), BroadcastID: id, Parts: []processor.Part{{
			EstimatedRows: snapshots[i].Rows,
			OpenText:      func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(content)), nil },
			Records:       func(context.Context) processor.Records { return format.ReadArrowRecords(bytes.NewReader(content)) },
		}}})
	}

	created, err := s.tables.deps.MakeStep(step)
	if err != nil {
		return err
	}
	old := s.Step
	s.Step = created
	s.snapshotsInUse = snapshots
	s.tableReads = reads
	return old.Close()
}
