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
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// TableSink is the sink for a PostgreSQL table. The methods that a stream uses to commit (see sink.Sink) share one
// connection. Check and the methods of sink.StagedTarget each open a separate connection.
type TableSink struct {
	sinkSession
	streamCommitState
	schemaEvolutionState
	sink.RejectHandler
	writerID            string // the ID under which the job writes
	isAppendMode        bool
	repairMode          workpb.RepairMode // how a retry changes the job's earlier rows; unspecified in the first run
	wasRestartedToWiden bool              // the job was restarted with wider column types
	stagingTable        string            // the staging table's name, without its schema
	stagingTableToken   string            // see CreateStaging

	earlierCommitCount  int                   // the number of the job's earlier commits
	mayRetryDeadLetters bool                  // a retry of dead letters may follow this commit
	bookmarkDraft       *workpb.BookmarkDraft // the planned commit of the job's bookmark; nil without a bookmark

	hasKafkaSource     bool
	hasWarnedOfNullKey atomic.Bool
}

// NewTableSink returns a job's output table. It makes no connection.
func NewTableSink(rules *netpolicy.Rules, job *workpb.JobContext) *TableSink {
	spec := job.GetSpec()
	to := pg.ResolveSinkURL(spec.GetSink().GetPostgres())
	return &TableSink{
		sinkSession:         sinkSession{spec: to, networkRules: rules, timeZone: cmp.Or(spec.GetTimeZone(), "UTC")},
		writerID:            sink.WriterName(job),
		isAppendMode:        to.GetIfExists() == pb.IfExists_IF_EXISTS_APPEND || spec.GetFollow() != nil || spec.GetIncremental(),
		repairMode:          job.GetRepairMode(),
		wasRestartedToWiden: len(job.GetWidenings()) > 0,
		stagingTable:        fmt.Sprintf("%s%s_%d", stagingTablePrefix, strings.ReplaceAll(job.GetJobId(), "-", "_"), job.GetRetryNumber()),
		stagingTableToken:   job.GetPlan().GetSinkMarker(),

		earlierCommitCount:  len(job.GetEarlierCommits()),
		mayRetryDeadLetters: job.GetIsRetriable(),
		bookmarkDraft:       job.GetPlan().GetBookmark(),

		hasKafkaSource: spec.GetSource().GetKafka() != nil,
	}
}

// shouldTruncate reports whether the commit empties the table. A retry never does, because other jobs may have added
// rows.
func (t *TableSink) shouldTruncate() bool {
	return t.spec.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE && t.repairMode == workpb.RepairMode_REPAIR_MODE_UNSPECIFIED
}

// databaseOutageTimeout is how long a planned job waits for a database that is restarting or has no free connection.
const databaseOutageTimeout = time.Minute

// openSession connects to the database. It retries with exponential backoff until retryTimeout has passed.
func (t *TableSink) openSession(ctx context.Context, retryTimeout time.Duration) (*sinkSession, error) {
	s := &sinkSession{spec: t.spec, networkRules: t.networkRules, timeZone: t.timeZone}
	deadline := time.Now().Add(retryTimeout)
	var err error
	cancelled := sleep.Until(ctx, 50*time.Millisecond, 2*time.Second, func() bool {
		err = s.connect(ctx)
		_, isFinal := errors.AsType[*processor.Failure](err)
		return err == nil || isFinal || time.Now().After(deadline)
	})
	return s, cmp.Or(cancelled, err)
}

// withSession runs a function on a new connection.
func (t *TableSink) withSession(ctx context.Context, retryTimeout time.Duration, do func(*sinkSession) error) error {
	s, err := t.openSession(ctx, retryTimeout)
	if err != nil {
		return err
	}
	defer s.Close()
	return t.explainWriteError(do(s))
}

func (t *TableSink) explainWriteError(err error) error {
	if err == nil {
		return nil
	}
	return explainSinkError("write to the table "+t.spec.GetTable(), err)
}

// Check fails if the commit could not write to the table as it is now.
func (t *TableSink) Check(ctx context.Context) error {
	return t.withSession(ctx, 0, func(s *sinkSession) error {
		existing, err := s.queryColumns(ctx, s.quotedTableName())
		if err != nil || len(existing) == 0 {
			return err
		}
		return t.checkExistingTable(ctx, s, existing)
	})
}

// CheckColumns implements sink.ColumnChecker.
func (t *TableSink) CheckColumns(ctx context.Context, names []string) error {
	var result []column
	for _, name := range textreader.DeduplicateNames(names) {
		result = append(result, column{Name: name})
	}
	return t.withSession(ctx, 0, func(s *sinkSession) error {
		existing, err := s.queryColumns(ctx, s.quotedTableName())
		if err != nil {
			return err
		}
		_, err = s.mapResultColumns(result, existing)
		return err
	})
}

// NumberAndDateColumns returns the table's columns of numbers as DOUBLE, and those of dates and timestamps as
// TIMESTAMP. PostgreSQL parses text for such columns by its own rules, so the planner keeps ambiguous text from them.
func (t *TableSink) NumberAndDateColumns(ctx context.Context) (columns []*workpb.Column, _ error) {
	err := t.withSession(ctx, 0, func(s *sinkSession) error {
		existing, err := s.queryColumns(ctx, s.quotedTableName())
		for _, c := range existing {
			switch c.BaseType {
			case "smallint", "integer", "bigint", "numeric", "real", "double precision", "money":
				columns = append(columns, &workpb.Column{Name: c.Name, Type: "DOUBLE"})
			case "date", "timestamp without time zone", "timestamp with time zone":
				columns = append(columns, &workpb.Column{Name: c.Name, Type: "TIMESTAMP"})
			}
		}
		return err
	})
	return columns, err
}

// checkExistingTable does the work of Check for an existing table.
func (t *TableSink) checkExistingTable(ctx context.Context, s *sinkSession, existing []column) error {
	switch err := s.checkUniqueIndexOnKey(ctx, existing); {
	case err != nil:
		return err
	case t.repairMode != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED && t.spec.GetDelete() != "":
		return processor.Fatal("a retry could undo later changes and deletes in the table %s: run all changes again as a new job",
			t.spec.GetTable())
	case t.repairMode == workpb.RepairMode_REPAIR_MODE_REPLACE:
		return t.checkRetryCanReplaceRows(ctx, s)
	case t.repairMode == workpb.RepairMode_REPAIR_MODE_ADD:
		return t.checkRetryAddsNoDuplicates(ctx, s)
	case t.isAppendMode || t.shouldTruncate() || len(t.spec.GetKey()) > 0:
		return nil
	}

	// The job neither appends, overwrites nor upserts, so the table must be empty.
	if hasRows, err := s.queryExists(ctx, "FROM "+s.quotedTableName()); !hasRows {
		return err
	}
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.TableNotEmpty.New("name", t.spec.GetTable()))
}

// checkUniqueIndexOnKey fails if the job has a key, and the table has no unique index on it.
func (s *sinkSession) checkUniqueIndexOnKey(ctx context.Context, existing []column) error {
	key, err := s.findKeyColumns(existing, "table")
	if len(key) == 0 {
		return err
	}
	// Let PostgreSQL plan an upsert without running it. Planning fails with 42P10 if no index matches the key.
	err = s.execf(ctx, "EXPLAIN INSERT INTO %s DEFAULT VALUES ON CONFLICT (%s) DO NOTHING", s.quotedTableName(), joinQuotedNames(key))
	if hasSQLState(err, "42P10") {
		return processor.Fatal("the table %s has no unique index on its key: CREATE UNIQUE INDEX ON %s (%s)",
			s.spec.GetTable(), s.quotedTableName(), joinQuotedNames(key))
	}
	return err
}

// restartedTokenSuffix is the suffix of a restarted job's staging token.
const restartedTokenSuffix = "-restarted"

// CreateStaging creates the staging table and returns its token, a random text that is stored as the table's comment.
// Attempts and the commit check the token, to be sure that they reach the same table. If a job is planned several
// times, every planner gets the first token. The exception is a restarted job: it gets a new staging table, because its
// column types have changed.
func (t *TableSink) CreateStaging(ctx context.Context) (token string, err error) {
	err = t.withSession(ctx, 0, func(s *sinkSession) error {
		return s.withAdvisoryLock(ctx, commitReceiptsTable, func() (err error) {
			token, err = t.ensureStagingTable(ctx, s)
			return err
		})
	})
	return token, err
}

// ensureStagingTable does the work of CreateStaging inside a transaction.
func (t *TableSink) ensureStagingTable(ctx context.Context, s *sinkSession) (string, error) {
	// Take the lock, because an attempt of an earlier plan may be adding columns to the staging table.
	if err := s.acquireAdvisoryLock(ctx, t.stagingTable); err != nil {
		return "", err
	}
	token, err := t.readStagingTableToken(ctx, s)
	outdated := t.wasRestartedToWiden && !strings.HasSuffix(token, restartedTokenSuffix)
	if err != nil || token != "" && !outdated {
		return token, err
	}

	token = t.bookmarkConflictPrefix() + rand.Text()
	if t.wasRestartedToWiden {
		token += restartedTokenSuffix
		if err := s.dropStagingTable(ctx, t.stagingTable); err != nil {
			return "", err
		}
	}

	// Check and create the tables that the commit will need. The UPDATE changes nothing, but tests the privilege.
	receiptColumns, _ := s.queryColumns(ctx, s.nameInOutputSchema(commitReceiptsTable))
	if len(receiptColumns) > 0 && !slices.Contains(columnNames(receiptColumns), "transactions") {
		return "", processor.Fatal("another version of Millrace has created %s: drop that table while no job runs",
			s.nameInOutputSchema(commitReceiptsTable))
	}
	if t.bookmarkDraft != nil {
		if err := s.execf(ctx, "CREATE TABLE IF NOT EXISTS %[1]s (%s); UPDATE %[1]s SET marker = marker WHERE false",
			s.nameInOutputSchema(bookmarkMarkersTable), markersTableColumnsSQL); err != nil {
			return "", err
		}
	}

	// The SELECT checks access to the receipts table. If another user owns that table, the job fails now rather
	// than at the commit. Row security is enabled to hide the staged rows from users who have the schema's default
	// privileges.
	return token, s.execf(ctx, `CREATE TABLE IF NOT EXISTS %[1]s (%[4]s);
		SELECT FROM %[1]s LIMIT 0;
		CREATE TABLE %[2]s (_millrace_attempt bigint, _millrace_row bigint) WITH (autovacuum_enabled = false);
		ALTER TABLE %[2]s ENABLE ROW LEVEL SECURITY;
		COMMENT ON TABLE %[2]s IS '%[3]s'`,
		s.nameInOutputSchema(commitReceiptsTable), s.nameInOutputSchema(t.stagingTable), token, receiptsTableColumnsSQL)
}

// readStagingTableToken returns the staging table's token; "" if the table is missing.
func (t *TableSink) readStagingTableToken(ctx context.Context, s *sinkSession) (token string, err error) {
	err = s.conn.QueryRow(ctx, "SELECT coalesce(obj_description(to_regclass($1), 'pg_class'), '')",
		s.nameInOutputSchema(t.stagingTable)).Scan(&token)
	return token, err
}

// queryStagedColumns returns the columns of the staging table that hold the result. The list is empty until the first
// attempt adds these columns.
func (t *TableSink) queryStagedColumns(ctx context.Context, s *sinkSession) ([]column, error) {
	token, err := t.readStagingTableToken(ctx, s)
	if err != nil {
		return nil, err
	}
	if token == "" || token != t.stagingTableToken {
		return nil, processor.InputMissing("the job's staging table %s is gone, or this worker reaches another database: "+
			"run the job again", s.nameInOutputSchema(t.stagingTable))
	}

	columns, err := s.queryColumns(ctx, s.nameInOutputSchema(t.stagingTable))
	return columns[min(2, len(columns)):], err // skip _millrace_attempt and _millrace_row
}

// checkColumnsUnchanged fails unless the output table still has the staged columns with the same types. A different
// type could change the values.
func (t *TableSink) checkColumnsUnchanged(staged, existing []column) error {
	for _, c := range staged {
		if len(existing) > 0 && c != deleteFlagColumn && !slices.Contains(existing, c) {
			return processor.InputMissing("the table %s has changed while the job ran, and has no column %s: run the job again",
				t.spec.GetTable(), c.definitionSQL())
		}
	}
	return nil
}

// Discard drops an ended job's staging table.
func (t *TableSink) Discard(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, databaseOutageTimeout)
	defer cancel()
	s, err := t.openSession(ctx, 0)
	if _, refused := errors.AsType[*processor.Failure](err); refused {
		return nil // this worker may not connect, so it has staged nothing
	} else if err != nil {
		return err
	}
	defer s.Close()
	return t.explainWriteError(s.dropStagingTable(ctx, t.stagingTable))
}

// dropStagingTable drops a staging table. It first ends the connections of attempts that still write there, because a
// frozen worker would hold its lock forever.
func (s *sinkSession) dropStagingTable(ctx context.Context, staging string) error {
	// Ignore the error. If the database user lacks the right to terminate these connections, DROP waits for them.
	_, _ = s.conn.Exec(ctx, `SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = to_regclass($1) AND mode = 'RowExclusiveLock'
		AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`, s.nameInOutputSchema(staging))
	return s.execf(ctx, "SET LOCAL lock_timeout = '10s'; DROP TABLE IF EXISTS %s", s.nameInOutputSchema(staging))
}
