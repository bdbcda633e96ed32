package postgres

import (
	"context"
	"errors"
	"regexp"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

const (
	// stagingTablePrefix begins the names of staging tables.
	stagingTablePrefix = "_millrace_"
	// commitReceiptsTable is the table with one row for each committed job.
	commitReceiptsTable = "millrace_commits"
	// keyNotNullConstraint names a constraint of staging tables; see indexTreatsNullsAsDistinct.
	keyNotNullConstraint = "_millrace_key"

	nullInKeyMessage    = "a row has a NULL in its key: leave such rows out, use coalesce(), or make the index NULLS NOT DISTINCT"
	needsColumnsMessage = "a table takes records with columns, and the last stage writes text: declare its columns (--columns)"
)

// reservedTableNamePattern matches the names of Millrace's own tables, which a job may not use as its output.
var reservedTableNamePattern = regexp.MustCompile(`(?is)^(millrace_progress|` + commitReceiptsTable + `|` + bookmarkMarkersTable + `|` + stagingTablePrefix + `.*)$`)

// sinkSession is a connection to the database that holds a job's output table.
type sinkSession struct {
	spec         *pb.PostgresSink
	networkRules *netpolicy.Rules
	timeZone     string         // the job's time zone
	conn         *pg.Conn       // nil before connect
	tableName    pgx.Identifier // the output table's name, as the database spells it
}

// connect checks the output table's name, opens the connection, and looks up how the database spells the name.
func (s *sinkSession) connect(ctx context.Context) error {
	table := pg.ParseTableName(s.spec.GetTable())
	s.tableName = table.Identifier()
	for _, part := range s.tableName {
		if err := checkIdentifier(part, "choose another name for the table"); err != nil {
			return err
		}
	}
	if reservedTableNamePattern.MatchString(s.tableName[len(s.tableName)-1]) {
		return processor.Fatal("the table %s is reserved for the progress of all jobs: choose another", s.spec.GetTable()).MarkInSideTable()
	}

	conn, err := pg.Connect(ctx, s.networkRules, s.spec.GetUrl(), s.timeZone)
	if err != nil {
		return err
	}
	s.conn = conn
	s.tableName, err = pg.ResolveTableName(ctx, conn, table)
	if err != nil {
		s.Close()
	}
	return err
}

// Close ends the connection.
func (s *sinkSession) Close() error {
	if s.conn == nil {
		return nil
	}
	return s.conn.Close(context.Background())
}

// hasSQLState reports whether an error has one of the SQLSTATE codes.
func hasSQLState(err error, codes ...string) bool {
	pgErr, is := errors.AsType[*pgconn.PgError](err)
	return is && slices.Contains(codes, pgErr.Code)
}

// copyErrorColumnPattern extracts the column from the context text of a COPY error.
var copyErrorColumnPattern = regexp.MustCompile(`COPY .*?, line \d+, (column [^:]+):`)

// explainSinkError is like pg.ExplainError, but also explains errors that occur only in writing.
func explainSinkError(action string, err error) error {
	if errors.Is(err, bookmark.ErrConcurrentChange) {
		return err
	}
	if change, is := errors.AsType[*lossyCastError](err); is {
		return processor.Fatal("%s: %v", action, change)
	}
	switch pgErr, is := errors.AsType[*pgconn.PgError](err); {
	case !is || !pg.IsFatalError(pgErr):
	case pgErr.ConstraintName == keyNotNullConstraint:
		return processor.Fatal("%s: %s", action, nullInKeyMessage)
	case copyErrorColumnPattern.MatchString(pgErr.Where):
		return processor.Fatal("%s: %s: %s", action, copyErrorColumnPattern.FindStringSubmatch(pgErr.Where)[1], pgErr.Message)
	}
	return pg.ExplainError(action, err)
}
