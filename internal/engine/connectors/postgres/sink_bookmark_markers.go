package postgres

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// An incremental job's bookmark is kept outside the database. To tie the two together, each commit stores a marker,
// which identifies that commit of the bookmark, in the same transaction as its rows. The next job compares the marker
// with its bookmark, and so learns whether the last commit has happened.
//
// A user may also drop, truncate or refill the output table, after which the bookmark would skip input whose rows are
// gone. To detect that, a marker's row records the table's OID, data file and column types. Its hidden column xmin, the
// ID of the transaction that wrote it, shows which rows of the table are as old as the marker.

const (
	// bookmarkMarkersTable is the name of the table that stores bookmark markers. It has one row for each bookmark of
	// each output table.
	bookmarkMarkersTable = "millrace_bookmarks"
	// The column "relation" and the columns after it describe the output table after the commit. "relation" is
	// NULL if the table had no rows.
	markersTableColumnsSQL = "output text, prefix text, marker text NOT NULL, relation oid, file oid, types text, PRIMARY KEY (output, prefix)"
	// columnTypesSubquery is a subquery that lists the column types of the table $1.
	columnTypesSubquery = "(SELECT string_agg(atttypid || ':' || atttypmod, ' ' ORDER BY attnum) FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0)"
)

// bookmarkMarkerStore reads and writes the bookmark markers of one output table.
type bookmarkMarkerStore struct {
	*sinkSession
	canonicalOutputName   string // the table's schema and name, in a canonical spelling
	outputTableExists     bool
	canUpdateMarkersTable bool // the table of markers exists, and the user may change it
}

// openMarkerStore looks up the output table and the table of markers. It creates neither.
func (s *sinkSession) openMarkerStore(ctx context.Context) (store bookmarkMarkerStore, err error) {
	store.sinkSession = s
	last := len(s.tableName) - 1
	schemaName := strings.Join(s.tableName[max(last-1, 0):last], "") // empty if the name has no schema
	err = s.conn.QueryRow(ctx,
		`SELECT concat(coalesce((SELECT nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = to_regclass($1)),
			nullif($2, ''), current_schema()), '.', $3::text), to_regclass($1) IS NOT NULL, coalesce(has_table_privilege(to_regclass($4), 'UPDATE'), false)`,
		s.quotedTableName(), schemaName, s.tableName[last], s.nameInOutputSchema(bookmarkMarkersTable),
	).Scan(&store.canonicalOutputName, &store.outputTableExists, &store.canUpdateMarkersTable)
	return store, err
}

func (m bookmarkMarkerStore) outputHasRows(ctx context.Context) (bool, error) {
	if !m.outputTableExists {
		return false, nil
	}
	return m.queryExists(ctx, "FROM "+m.quotedTableName())
}

// ReadMarkers implements sink.MarkerReader.
func (t *TableSink) ReadMarkers(ctx context.Context) (found sink.BookmarkMarkers, err error) {
	err = t.withSession(ctx, 0, func(s *sinkSession) error {
		store, err := s.openMarkerStore(ctx)
		if err != nil {
			return err
		}
		found, err = store.readMarkers(ctx)
		if err != nil {
			return err
		}
		if len(found.All) == 0 {
			found.HasUnmarkedRows, err = store.outputHasRows(ctx)
		} else {
			found.RefilledIDs, err = store.findRefilledBookmarks(ctx)
		}
		return err
	})
	return found, err
}

// bookmarkMarkerRow is a stored marker, together with how the output table has changed since the marker was written.
type bookmarkMarkerRow struct {
	Marker              string
	TransactionID       string // the transaction that wrote the marker
	OutputHadRows       bool
	HasSameTableOID     bool // the table was not dropped and recreated
	WasDataFileReplaced bool // the table's data file was replaced, and not by ALTER TABLE
}

// readMarkers returns the output table's markers. If the output table was dropped, it returns no markers, just as for a
// folder that was removed.
func (m bookmarkMarkerStore) readMarkers(ctx context.Context) (found sink.BookmarkMarkers, err error) {
	if !m.canUpdateMarkersTable {
		return found, nil
	}

	rows, _ := m.conn.Query(ctx, `SELECT marker, xmin::text, relation IS NOT NULL, (relation = to_regclass($1)) IS TRUE,
		(file <> pg_relation_filenode(to_regclass($1)) AND types = `+columnTypesSubquery+`) IS TRUE
		FROM `+m.nameInOutputSchema(bookmarkMarkersTable)+" WHERE output = $2 AND (relation IS NULL OR to_regclass($1) IS NOT NULL)",
		m.quotedTableName(), m.canonicalOutputName) // any error is reported by rows
	all, err := pgx.CollectRows(rows, pgx.RowToStructByPos[bookmarkMarkerRow])

	for _, row := range all {
		marker := bookmark.ParseMarker(row.Marker)
		if marker == nil {
			continue
		}
		found.All = append(found.All, marker)
		if kept, err := m.hasRowsFromMarkerTime(ctx, row); err != nil {
			return found, err
		} else if !kept {
			found.EmptiedIDs = append(found.EmptiedIDs, marker.GetId())
		}
	}
	return found, err
}

// hasRowsFromMarkerTime reports whether the table still has rows from the time when a marker was written. Both TRUNCATE
// and VACUUM FULL give a table a new file, but only VACUUM FULL keeps the old rows.
func (m bookmarkMarkerStore) hasRowsFromMarkerTime(ctx context.Context, row bookmarkMarkerRow) (bool, error) {
	switch {
	case !row.OutputHadRows:
		return true, nil
	case !row.HasSameTableOID:
		return false, nil
	case row.WasDataFileReplaced:
		return m.queryExists(ctx, "FROM "+m.quotedTableName()+" WHERE age(xmin) >= age($1::text::xid)", row.TransactionID)
	}
	return m.outputHasRows(ctx)
}

// findRefilledBookmarks returns the IDs of the bookmarks whose markers are older than every row. To exclude an UPDATE
// of all rows, it requires a delete in the statistics. Partitioned tables are exempt, because their TRUNCATE leaves no
// other trace.
func (m bookmarkMarkerStore) findRefilledBookmarks(ctx context.Context) ([]string, error) {
	mayHaveLost, err := m.queryExists(ctx, `FROM pg_class WHERE oid = to_regclass($1) AND has_table_privilege(oid, 'SELECT')
		AND (relkind = 'p' OR relkind = 'r' AND pg_stat_get_tuples_deleted(oid) > 0)`, m.quotedTableName())
	if !mayHaveLost {
		return nil, err
	}

	rows, _ := m.conn.Query(ctx, fmt.Sprintf(`SELECT split_part(marker, '-', 1) FROM %s m WHERE output = $1 AND relation IS NOT NULL
		AND (SELECT true FROM %s r WHERE age(r.xmin) >= age(m.xmin) LIMIT 1) IS NULL`,
		m.nameInOutputSchema(bookmarkMarkersTable), m.quotedTableName()), m.canonicalOutputName) // any error is reported by rows
	return pgx.CollectRows(rows, pgx.RowTo[string])
}

// checkAndUpdateMarkers checks and updates the table's bookmark markers. Every job calls it during its commit, before
// writing rows. It returns false if an earlier try has already committed the job's bookmark.
func (t *TableSink) checkAndUpdateMarkers(ctx context.Context, s *sinkSession) (isNew bool, err error) {
	store, err := s.openMarkerStore(ctx)
	if err != nil || !store.canUpdateMarkersTable {
		return true, err
	}
	if err := s.acquireAdvisoryLock(ctx, store.canonicalOutputName); err != nil {
		return false, err
	}
	found, err := store.readMarkers(ctx)
	if err != nil {
		return false, err
	}

	own := found.ForKey(t.bookmarkDraft.GetName())
	wasEmptied := slices.Contains(found.EmptiedIDs, own.GetId()) && !t.shouldTruncate()
	switch {
	case t.bookmarkDraft != nil && proto.Equal(own, t.bookmarkDraft.GetMarker()): // already committed
		return false, nil
	case t.bookmarkDraft != nil && (wasEmptied || !proto.Equal(own, t.bookmarkDraft.GetFound())): // changed since planning
		return false, bookmark.ErrConcurrentChange
	case t.shouldTruncate():
		_, err = s.conn.Exec(ctx, "DELETE FROM "+s.nameInOutputSchema(bookmarkMarkersTable)+" WHERE output = $1", store.canonicalOutputName)
	// Record now that the table was emptied. Once this job has added rows, that could no longer be detected.
	case len(found.EmptiedIDs) > 0:
		_, err = s.conn.Exec(ctx, "UPDATE "+s.nameInOutputSchema(bookmarkMarkersTable)+" SET relation = 0 WHERE output = $1 AND split_part(marker, '-', 1) = ANY ($2)",
			store.canonicalOutputName, found.EmptiedIDs)
	}
	return true, err
}

// writeBookmarkMarker stores the marker of a bookmark draft. It is called after the commit has written its rows.
func (s *sinkSession) writeBookmarkMarker(ctx context.Context, draft *workpb.BookmarkDraft) error {
	store, err := s.openMarkerStore(ctx)
	if err != nil {
		return err
	}
	_, err = s.conn.Exec(ctx,
		"INSERT INTO "+s.nameInOutputSchema(bookmarkMarkersTable)+" VALUES ($1, $2, $3) ON CONFLICT (output, prefix) DO UPDATE SET marker = $3, relation = NULL",
		store.canonicalOutputName, bookmark.IDPrefixForName(draft.GetName()), bookmark.FormatMarker(draft.GetMarker()))
	if err != nil || !store.outputTableExists {
		return err
	}
	return s.saveTableIdentityInMarker(ctx, draft.GetMarker())
}

// saveTableIdentityInMarker stores the output table's description (see markersTableColumnsSQL) in a marker's row, once
// the table has rows. A stream needs this, because it writes its marker before it writes any rows.
func (s *sinkSession) saveTableIdentityInMarker(ctx context.Context, m *workpb.BookmarkMarker) error {
	_, err := s.conn.Exec(ctx,
		fmt.Sprintf(`UPDATE %s SET relation = to_regclass($1), file = pg_relation_filenode(to_regclass($1)), types = %s
		WHERE marker = $2 AND relation IS NULL AND EXISTS (SELECT FROM %s)`, s.nameInOutputSchema(bookmarkMarkersTable),
			columnTypesSubquery, s.quotedTableName()), s.quotedTableName(), bookmark.FormatMarker(m))
	return err
}

// bookmarkConflictPrefix returns the prefix of the staging table's token. All jobs that plan the same commit of a
// bookmark share this prefix.
func (t *TableSink) bookmarkConflictPrefix() string {
	if t.bookmarkDraft == nil {
		return ""
	}
	commit := fmt.Appendln(nil, t.bookmarkDraft.GetMarker().GetId(), t.bookmarkDraft.GetBaseTag(), pg.ParseTableName(t.spec.GetTable()))
	return fmt.Sprintf("%.8x-", sha256.Sum256(commit))
}

// findConflictingStagingTables lists the staging tables of jobs that plan the same bookmark commit as this job; see
// bookmarkConflictPrefix. Once this job has committed, those jobs can no longer commit.
func (t *TableSink) findConflictingStagingTables(ctx context.Context, s *sinkSession) ([]string, error) {
	if t.bookmarkDraft == nil {
		return nil, nil
	}
	rows, _ := s.conn.Query(ctx,
		"SELECT relname FROM pg_class WHERE starts_with(relname, $1) AND starts_with(obj_description(oid, 'pg_class'), $2)",
		stagingTablePrefix, t.bookmarkConflictPrefix()) // CollectRows reports any error
	return pgx.CollectRows(rows, pgx.RowTo[string])
}

// checkIncrementalUpsert fails if upserting an incremental job's rows would lose a running total, or would bring an
// older row back.
func (t *TableSink) checkIncrementalUpsert(ctx context.Context, s *sinkSession, key []column, acceptedRowsSQL string) error {
	var from, problem string
	switch names := joinQuotedNames(key); {
	case t.bookmarkDraft.GetReplacesResult():
		from = fmt.Sprintf("FROM %s GROUP BY %s HAVING count(*) > 1", acceptedRowsSQL, names)
		problem = "several totals have the same key: let &key= name all columns of the GROUP BY, and grouping() too after ROLLUP or CUBE"
	case t.bookmarkDraft.GetFollowsLaterRun():
		from = fmt.Sprintf("FROM %s JOIN %s USING (%s)", acceptedRowsSQL, s.quotedTableName(), names)
		problem = "the table has rows with the keys of the retried records, and a later run may have written them: " +
			"put the records that still count into a new input file, from: millrace dead export " + t.bookmarkDraft.GetJobId()
	default:
		return nil
	}
	if found, err := s.queryExists(ctx, from); err != nil || !found {
		return err
	}
	return processor.Fatal("%s", problem)
}
