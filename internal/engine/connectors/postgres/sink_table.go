package postgres

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Table is the sink for a PostgreSQL table. The methods that a stream uses to commit (see sink.Sink) share one
// connection. Check and the methods of sink.Target each open a separate connection.
type Table struct {
	session
	epochs
	growth
	sink.Rejects
	job       string // the ID under which the job writes
	appends   bool
	repair    workpb.RepairMode
	restarted bool   // the job was restarted with wider column types
	staging   string // the staging table's name, without its schema
	marker    string // see Mark

	commits   int                   // the number of the job's earlier commits
	retriable bool                  // a retry of dead letters may follow this commit
	draft     *workpb.BookmarkDraft // nil without a bookmark

	readsTopic  bool
	toldNullKey atomic.Bool
}

// NewTable returns a job's output table. It makes no connection.
func NewTable(rules *network.Rules, job *workpb.JobContext) *Table {
	spec := job.GetSpec()
	to := pg.Resolve(spec.GetSink().GetPostgres())
	return &Table{
		session:   session{to: to, rules: rules, zone: cmp.Or(spec.GetTimeZone(), "UTC")},
		job:       sink.WriterOf(job),
		appends:   to.GetIfExists() == pb.IfExists_IF_EXISTS_APPEND || spec.GetFollow() != nil || spec.GetIncremental(),
		repair:    job.GetRepairMode(),
		restarted: len(job.GetWidenings()) > 0,
		staging:   fmt.Sprintf("%s%s_%d", stagingPrefix, strings.ReplaceAll(job.GetJobId(), "-", "_"), job.GetRetryNumber()),
		marker:    job.GetPlan().GetSinkMarker(),

		commits:   len(job.GetEarlierCommits()),
		retriable: job.GetIsRetriable(),
		draft:     job.GetPlan().GetBookmark(),

		readsTopic: spec.GetSource().GetKafka() != nil,
	}
}

// overwrites reports whether the commit empties the table. A retry never does, because other jobs may have added rows.
func (t *Table) overwrites() bool {
	return t.to.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE && t.repair == workpb.RepairMode_REPAIR_MODE_UNSPECIFIED
}

// outage is how long a planned job waits for a database that is restarting or has no free connection.
const outage = time.Minute

// open connects to the database. It keeps trying for the given time.
func (t *Table) open(ctx context.Context, patience time.Duration) (*session, error) {
	s := &session{to: t.to, rules: t.rules, zone: t.zone}
	deadline := time.Now().Add(patience)
	for pause := 50 * time.Millisecond; ; pause = min(2*pause, 2*time.Second) {
		err := s.connect(ctx)
		if _, final := errors.AsType[*processor.Failure](err); err == nil || final || time.Now().After(deadline) {
			return s, err
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return s, context.Cause(ctx)
		}
	}
}

// with runs a function on a new connection.
func (t *Table) with(ctx context.Context, patience time.Duration, do func(*session) error) error {
	s, err := t.open(ctx, patience)
	if err != nil {
		return err
	}
	defer s.Close()
	return t.describe(do(s))
}

func (t *Table) describe(err error) error {
	if err == nil {
		return nil
	}
	return describe("write to the table "+t.to.GetTable(), err)
}

// Check fails if the commit could not write to the table as it is now.
func (t *Table) Check(ctx context.Context) error {
	return t.with(ctx, 0, func(s *session) error {
		existing, err := s.columns(ctx, s.table())
		if err != nil || len(existing) == 0 {
			return err
		}
		return t.check(ctx, s, existing)
	})
}

// CheckColumns implements sink.ColumnChecker.
func (t *Table) CheckColumns(ctx context.Context, names []string) error {
	var result []column
	for _, name := range reader.Distinct(names) {
		result = append(result, column{Name: name})
	}
	return t.with(ctx, 0, func(s *session) error {
		existing, err := s.columns(ctx, s.table())
		if err == nil {
			_, err = s.destinationOf(result, existing)
		}
		return err
	})
}

// check does the work of Check for an existing table.
func (t *Table) check(ctx context.Context, s *session, existing []column) error {
	switch err := s.checkIndex(ctx, existing); {
	case err != nil:
		return err
	case t.repair != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED && t.to.GetDelete() != "":
		return processor.Fatal("a retry could undo later changes and deletes in the table %s: run all changes again as a new job", t.to.GetTable())
	case t.repair == workpb.RepairMode_REPAIR_MODE_REPLACE:
		return t.checkReplace(ctx, s)
	case t.repair == workpb.RepairMode_REPAIR_MODE_ADD:
		return t.checkAdd(ctx, s)
	case t.appends || t.overwrites() || len(t.to.GetKey()) > 0:
		return nil
	}
	if hasRows, err := s.finds(ctx, "FROM "+s.table()); !hasRows {
		return err
	}
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.TableNotEmpty.New("name", t.to.GetTable()))
}

// checkIndex fails if the job has a key, and the table has no unique index on it.
func (s *session) checkIndex(ctx context.Context, existing []column) error {
	key, err := s.keyIn(existing, "table")
	if len(key) == 0 {
		return err
	}
	err = s.exec(ctx, "EXPLAIN INSERT INTO %s DEFAULT VALUES ON CONFLICT (%s) DO NOTHING", s.table(), nameList(key))
	if hasCode(err, "42P10") {
		return processor.Fatal("the table %s has no unique index on its key: CREATE UNIQUE INDEX ON %s (%s)", s.to.GetTable(), s.table(), nameList(key))
	}
	return err
}

// restartSuffix is the suffix of a restarted job's staging marker.
const restartSuffix = "-restarted"

// Mark creates the staging table and returns its marker, a random text that is stored as the table's comment. If a
// job is planned several times, every planner gets the first marker. The exception is a restarted job: it gets a
// new staging table, because its column types have changed.
func (t *Table) Mark(ctx context.Context) (marker string, err error) {
	err = t.with(ctx, 0, func(s *session) error {
		return s.locked(ctx, receipts, func() (err error) {
			marker, err = t.mark(ctx, s)
			return err
		})
	})
	return marker, err
}

// mark does the work of Mark inside a transaction.
func (t *Table) mark(ctx context.Context, s *session) (string, error) {
	// Take the lock, because an attempt of an earlier plan may be adding columns to the staging table.
	if err := s.lock(ctx, t.staging); err != nil {
		return "", err
	}
	marker, err := t.readMarker(ctx, s)
	outdated := t.restarted && !strings.HasSuffix(marker, restartSuffix)
	if err != nil || marker != "" && !outdated {
		return marker, err
	}
	marker = t.conflictPrefix() + rand.Text()
	if t.restarted {
		marker += restartSuffix
		if err := s.drop(ctx, t.staging); err != nil {
			return "", err
		}
	}
	if columns, _ := s.columns(ctx, s.beside(receipts)); len(columns) > 0 && !slices.Contains(namesOf(columns), "transactions") {
		return "", processor.Fatal("another version of Millrace has created %s: drop that table while no job runs", s.beside(receipts))
	}
	if t.draft != nil {
		if err := s.exec(ctx, "CREATE TABLE IF NOT EXISTS %[1]s (%s); UPDATE %[1]s SET marker = marker WHERE false", s.beside(markers), markerColumns); err != nil {
			return "", err
		}
	}
	// The SELECT checks access to the receipts table. If another user owns that table, the job fails now rather
	// than at the commit. Row security is enabled to hide the staged rows from users who have the schema's default
	// privileges.
	return marker, s.exec(ctx, `CREATE TABLE IF NOT EXISTS %[1]s (%[4]s);
		SELECT FROM %[1]s LIMIT 0;
		CREATE TABLE %[2]s (_millrace_attempt bigint, _millrace_row bigint) WITH (autovacuum_enabled = false);
		ALTER TABLE %[2]s ENABLE ROW LEVEL SECURITY;
		COMMENT ON TABLE %[2]s IS '%[3]s'`, s.beside(receipts), s.beside(t.staging), marker, receiptColumns)
}

// readMarker returns the staging table's marker; "" if the table is missing.
func (t *Table) readMarker(ctx context.Context, s *session) (marker string, err error) {
	err = s.conn.QueryRow(ctx, "SELECT coalesce(obj_description(to_regclass($1), 'pg_class'), '')", s.beside(t.staging)).Scan(&marker)
	return marker, err
}

// stagedColumns returns the columns of the staging table that hold the result. The list is empty until the first
// attempt adds these columns.
func (t *Table) stagedColumns(ctx context.Context, s *session) ([]column, error) {
	marker, err := t.readMarker(ctx, s)
	if err != nil || marker == "" || marker != t.marker {
		return nil, cmp.Or[error](err, processor.InputMissing("the job's staging table %s is gone, or this worker reaches another database: "+
			"run the job again", s.beside(t.staging)))
	}
	columns, err := s.columns(ctx, s.beside(t.staging))
	return columns[min(2, len(columns)):], err
}

// checkUnchanged fails unless the output table still has the staged columns with the same types. A different type
// could change the values.
func (t *Table) checkUnchanged(staged, existing []column) error {
	for _, c := range staged {
		if len(existing) > 0 && c != deleteFlag && !slices.Contains(existing, c) {
			return processor.InputMissing("the table %s has changed while the job ran, and has no column %s: run the job again", t.to.GetTable(), c.definition())
		}
	}
	return nil
}

// Discard drops an ended job's staging table.
func (t *Table) Discard(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, outage)
	defer cancel()
	s, err := t.open(ctx, 0)
	if _, refused := errors.AsType[*processor.Failure](err); refused {
		return nil // this worker may not connect, so it has staged nothing
	} else if err != nil {
		return err
	}
	defer s.Close()
	return t.describe(s.drop(ctx, t.staging))
}

// drop drops a staging table. It first ends the connections of attempts that still write there, because a frozen
// worker would hold its lock forever.
func (s *session) drop(ctx context.Context, staging string) error {
	// Ignore the error. If the database user lacks the right to terminate these connections, DROP waits for them.
	_, _ = s.conn.Exec(ctx, `SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = to_regclass($1) AND mode = 'RowExclusiveLock'
		AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`, s.beside(staging))
	return s.exec(ctx, "SET LOCAL lock_timeout = '10s'; DROP TABLE IF EXISTS %s", s.beside(staging))
}
