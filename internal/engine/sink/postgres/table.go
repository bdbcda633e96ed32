package postgres

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/jobspec"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Table is the sink.Target for the table of a job that ends.
type Table struct {
	to      *pb.PostgresSink
	rules   *network.Rules
	job     string
	retry   bool
	staging string // the staging table's quoted name
	marker  string // see Mark
}

// NewTable returns a job's output table. It makes no connection.
func NewTable(rules *network.Rules, job *workpb.JobContext) *Table {
	to := jobspec.ResolvePostgres(job.GetSpec().GetSink().GetPostgres())
	staging := fmt.Sprintf("%s%s_%d", stagingPrefix, strings.ReplaceAll(job.GetJobId(), "-", "_"), job.GetRetry())
	return &Table{to: to, rules: rules, job: job.GetJobId(), retry: job.GetRetry() > 0, staging: beside(to, staging), marker: job.GetPlan().GetSinkMarker()}
}

// beside returns the quoted name of another table in the output table's schema.
func beside(to *pb.PostgresSink, name string) string {
	parts := strings.Split(to.GetTable(), ".")
	return pgx.Identifier(append(parts[:len(parts)-1], name)).Sanitize()
}

// outage is how long a planned job waits for a database that restarts, or has no free connection.
const outage = time.Minute

// open connects to the database. It keeps trying for the given time.
func (t *Table) open(ctx context.Context, patience time.Duration) (*session, error) {
	s, deadline := &session{to: t.to, rules: t.rules}, time.Now().Add(patience)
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
		if exists, err := s.exists(ctx, s.table()); err != nil || !exists {
			return err
		}
		return t.check(ctx, s)
	})
}

// check is Check for a table that exists.
func (t *Table) check(ctx context.Context, s *session) error {
	if key := strings.Join(s.keys(), ", "); key != "" {
		err := s.exec(ctx, "EXPLAIN INSERT INTO %s DEFAULT VALUES ON CONFLICT (%s) DO NOTHING", s.table(), key)
		if hasCode(err, "42P10") {
			return processor.Fatal("the table %s has no unique index on its key: CREATE UNIQUE INDEX ON %s (%s)", t.to.GetTable(), s.table(), key)
		}
		return err
	}
	if t.to.GetIfExists() != pb.IfExists_IF_EXISTS_UNSPECIFIED {
		return nil
	}
	var hasRows bool
	if err := s.conn.QueryRow(ctx, "SELECT EXISTS (SELECT FROM "+s.table()+")").Scan(&hasRows); err != nil || !hasRows {
		return err
	}
	if t.retry {
		return processor.Fatal("the table %s is not empty, and this retry writes the job's whole result: empty the table and retry again, "+
			"or run the job with &key=COLUMNS in the URL", t.to.GetTable())
	}
	return processor.Fatal("the table %s is not empty: add rows with --append (sink.postgres.if_exists), "+
		"replace some with &key=COLUMNS in the URL, or use --overwrite, which deletes all its rows", t.to.GetTable())
}

// Mark creates the staging table and returns its marker, a random text that the table has as its comment. If a job
// is planned several times, all get the first marker.
func (t *Table) Mark(ctx context.Context) (marker string, err error) {
	err = t.with(ctx, 0, func(s *session) error {
		return s.locked(ctx, receipts, func() (err error) {
			if marker, err = t.readMarker(ctx, s); err != nil || marker != "" {
				return err
			}
			marker = rand.Text()
			// The SELECT fails now, and not at the commit, if the receipts belong to another user.
			// Row security hides the staged rows from users who get the schema's default privileges.
			return s.exec(ctx, `CREATE TABLE IF NOT EXISTS %[1]s (marker text PRIMARY KEY, job text NOT NULL, at timestamptz NOT NULL);
				SELECT FROM %[1]s LIMIT 0;
				CREATE TABLE %[2]s (_millrace_attempt bigint, _millrace_row bigint) WITH (autovacuum_enabled = false);
				ALTER TABLE %[2]s ENABLE ROW LEVEL SECURITY;
				COMMENT ON TABLE %[2]s IS '%[3]s'`, beside(t.to, receipts), t.staging, marker)
		})
	})
	return marker, err
}

// readMarker returns the staging table's marker; "" if the table is missing.
func (t *Table) readMarker(ctx context.Context, s *session) (marker string, err error) {
	err = s.conn.QueryRow(ctx, "SELECT coalesce(obj_description(to_regclass($1), 'pg_class'), '')", t.staging).Scan(&marker)
	return marker, err
}

// stagedColumns returns the result's columns in the planned staging table. It has none before the first attempt.
func (t *Table) stagedColumns(ctx context.Context, s *session) ([]column, error) {
	marker, err := t.readMarker(ctx, s)
	if err != nil || marker == "" || marker != t.marker {
		return nil, cmp.Or[error](err, processor.InputGone("the job's staging table %s is gone, or this worker reaches another database: "+
			"run the job again", t.staging))
	}
	columns, err := s.columns(ctx, t.staging)
	return columns[min(2, len(columns)):], err
}

// Discard drops an ended job's staging table.
func (t *Table) Discard(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, outage)
	defer cancel()
	s, err := t.open(ctx, 0)
	if _, refused := errors.AsType[*processor.Failure](err); refused {
		return nil // this worker has staged nothing
	} else if err != nil {
		return err
	}
	defer s.Close()
	return t.describe(t.drop(ctx, s))
}

// drop drops the staging table. It first ends the connections of attempts that still write there, because a frozen
// worker would hold its lock forever.
func (t *Table) drop(ctx context.Context, s *session) error {
	// If the user lacks the right to do that, DROP waits.
	_, _ = s.conn.Exec(ctx, `SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = to_regclass($1) AND mode = 'RowExclusiveLock'
		AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`, t.staging)
	return s.exec(ctx, "SET LOCAL lock_timeout = '10s'; DROP TABLE IF EXISTS %s", t.staging)
}
