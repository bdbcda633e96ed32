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

const (
	// markers is the name of the table that stores bookmark markers. It has one row for each bookmark of each
	// output table.
	markers = "millrace_bookmarks"
	// The column "relation" and the columns after it describe the output table after the commit. "relation" is
	// NULL if the table had no rows.
	markerColumns = "output text, prefix text, marker text NOT NULL, relation oid, file oid, types text, PRIMARY KEY (output, prefix)"
	// typesOfTable is a subquery that lists the column types of the table $1.
	typesOfTable = "(SELECT string_agg(atttypid || ':' || atttypmod, ' ' ORDER BY attnum) FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0)"
)

// markedTable reads and writes the bookmark markers of one output table.
type markedTable struct {
	*session
	output     string // the table's schema and name, in a canonical spelling
	exists     bool
	hasMarkers bool // the table of markers exists, and the user may change it
}

func (s *session) marked(ctx context.Context) (t markedTable, err error) {
	t.session = s
	last := len(s.name) - 1
	err = s.conn.QueryRow(ctx, `SELECT concat(coalesce((SELECT nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = to_regclass($1)),
			nullif($2, ''), current_schema()), '.', $3::text), to_regclass($1) IS NOT NULL, coalesce(has_table_privilege(to_regclass($4), 'UPDATE'), false)`,
		s.table(), strings.Join(s.name[max(last-1, 0):last], ""), s.name[last], s.beside(markers)).Scan(&t.output, &t.exists, &t.hasMarkers)
	return t, err
}

func (t markedTable) hasRows(ctx context.Context) (bool, error) {
	if !t.exists {
		return false, nil
	}
	return t.finds(ctx, "FROM "+t.table())
}

// Markers implements sink.Marked.
func (t *Table) Markers(ctx context.Context) (found sink.Markers, err error) {
	err = t.with(ctx, 0, func(s *session) error {
		table, err := s.marked(ctx)
		if err == nil {
			found, err = table.read(ctx)
		}
		if err == nil && len(found.All) == 0 {
			found.Unmarked, err = table.hasRows(ctx)
		} else if err == nil {
			found.Refilled, err = table.refilled(ctx)
		}
		return err
	})
	return found, err
}

// markerRow is a stored marker, together with how the output table has changed since the marker was written.
type markerRow struct {
	Marker      string
	Transaction string // the transaction that wrote the marker
	HadRows     bool
	IsSame      bool // the table was not dropped and recreated
	IsRewritten bool // the table's data file was replaced, and not by ALTER TABLE
}

// read returns the output table's markers. If the output table was dropped, it returns no markers, just as for a
// folder that was removed.
func (t markedTable) read(ctx context.Context) (found sink.Markers, err error) {
	if !t.hasMarkers {
		return found, nil
	}
	rows, _ := t.conn.Query(ctx, `SELECT marker, xmin::text, relation IS NOT NULL, (relation = to_regclass($1)) IS TRUE,
		(file <> pg_relation_filenode(to_regclass($1)) AND types = `+typesOfTable+`) IS TRUE
		FROM `+t.beside(markers)+" WHERE output = $2 AND (relation IS NULL OR to_regclass($1) IS NOT NULL)", t.table(), t.output) // rows has the error
	all, err := pgx.CollectRows(rows, pgx.RowToStructByPos[markerRow])
	for _, row := range all {
		marker := bookmark.ParseMarker(row.Marker)
		if marker == nil {
			continue
		}
		found.All = append(found.All, marker)
		if kept, err := t.keepsRows(ctx, row); err != nil {
			return found, err
		} else if !kept {
			found.Emptied = append(found.Emptied, marker.GetId())
		}
	}
	return found, err
}

// keepsRows reports whether the table still has rows from the time when a marker was written. Both TRUNCATE and
// VACUUM FULL give a table a new file, but only VACUUM FULL keeps the old rows.
func (t markedTable) keepsRows(ctx context.Context, row markerRow) (bool, error) {
	switch {
	case !row.HadRows:
		return true, nil
	case !row.IsSame:
		return false, nil
	case row.IsRewritten:
		return t.finds(ctx, "FROM "+t.table()+" WHERE age(xmin) >= age($1::text::xid)", row.Transaction)
	}
	return t.hasRows(ctx)
}

// refilled returns the IDs of the bookmarks whose markers are older than every row. To exclude an UPDATE of all rows, it
// requires a delete in the statistics. Partitioned tables are exempt, because their TRUNCATE leaves no other trace.
func (t markedTable) refilled(ctx context.Context) ([]string, error) {
	mayHaveLost, err := t.finds(ctx, `FROM pg_class WHERE oid = to_regclass($1) AND has_table_privilege(oid, 'SELECT')
		AND (relkind = 'p' OR relkind = 'r' AND pg_stat_get_tuples_deleted(oid) > 0)`, t.table())
	if !mayHaveLost {
		return nil, err
	}
	rows, _ := t.conn.Query(ctx, fmt.Sprintf(`SELECT split_part(marker, '-', 1) FROM %s m WHERE output = $1 AND relation IS NOT NULL
		AND (SELECT true FROM %s r WHERE age(r.xmin) >= age(m.xmin) LIMIT 1) IS NULL`, t.beside(markers), t.table()), t.output) // rows has the error
	return pgx.CollectRows(rows, pgx.RowTo[string])
}

// claim checks and updates the table's bookmark markers. Every job calls it during its commit, before writing
// rows. It returns false if an earlier try has already committed the job's bookmark.
func (t *Table) claim(ctx context.Context, s *session) (isNew bool, err error) {
	table, err := s.marked(ctx)
	if err != nil || !table.hasMarkers {
		return true, err
	}
	if err := s.lock(ctx, table.output); err != nil {
		return false, err
	}
	found, err := table.read(ctx)
	own := found.Of(t.draft.GetName())
	switch wasEmptied := slices.Contains(found.Emptied, own.GetId()) && !t.overwrites(); {
	case err != nil, t.draft != nil && proto.Equal(own, t.draft.GetMarker()):
		return false, err
	case t.draft != nil && (wasEmptied || !proto.Equal(own, t.draft.GetFound())):
		return false, bookmark.ErrMovedOn
	case t.overwrites():
		_, err = s.conn.Exec(ctx, "DELETE FROM "+s.beside(markers)+" WHERE output = $1", table.output)
	// Record now that the table was emptied. Once this job has added rows, that could no longer be detected.
	case len(found.Emptied) > 0:
		_, err = s.conn.Exec(ctx, "UPDATE "+s.beside(markers)+" SET relation = 0 WHERE output = $1 AND split_part(marker, '-', 1) = ANY ($2)", table.output, found.Emptied)
	}
	return true, err
}

// writeMarker stores the marker of a bookmark draft. It is called after the commit has written its rows.
func (s *session) writeMarker(ctx context.Context, draft *workpb.BookmarkDraft) error {
	table, err := s.marked(ctx)
	if err != nil {
		return err
	}
	_, err = s.conn.Exec(ctx, "INSERT INTO "+s.beside(markers)+" VALUES ($1, $2, $3) ON CONFLICT (output, prefix) DO UPDATE SET marker = $3, relation = NULL",
		table.output, bookmark.Prefix(draft.GetName()), bookmark.FormatMarker(draft.GetMarker()))
	if err != nil || !table.exists {
		return err
	}
	return s.describeInMarker(ctx, draft.GetMarker())
}

// describeInMarker stores the output table's description (see markerColumns) in a marker's row, once the table has
// rows. A stream needs this, because it writes its marker before it writes any rows.
func (s *session) describeInMarker(ctx context.Context, m *workpb.BookmarkMarker) error {
	_, err := s.conn.Exec(ctx, fmt.Sprintf(`UPDATE %s SET relation = to_regclass($1), file = pg_relation_filenode(to_regclass($1)), types = %s
		WHERE marker = $2 AND relation IS NULL AND EXISTS (SELECT FROM %s)`, s.beside(markers), typesOfTable, s.table()), s.table(), bookmark.FormatMarker(m))
	return err
}

// conflictPrefix returns the prefix of the staging table's marker. All jobs that plan the same commit of a bookmark
// share this prefix.
func (t *Table) conflictPrefix() string {
	if t.draft == nil {
		return ""
	}
	return fmt.Sprintf("%.8x-", sha256.Sum256(fmt.Appendln(nil, t.draft.GetMarker().GetId(), t.draft.GetBaseTag(), pg.ParseTableName(t.to.GetTable()))))
}

// conflictingJobs lists the staging tables of jobs that plan the same bookmark commit as this job; see conflictPrefix. Once
// this job has committed, those jobs can no longer commit.
func (t *Table) conflictingJobs(ctx context.Context, s *session) ([]string, error) {
	if t.draft == nil {
		return nil, nil
	}
	rows, _ := s.conn.Query(ctx, "SELECT relname FROM pg_class WHERE starts_with(relname, $1) AND starts_with(obj_description(oid, 'pg_class'), $2)",
		stagingPrefix, t.conflictPrefix()) // CollectRows reports any error
	return pgx.CollectRows(rows, pgx.RowTo[string])
}

// checkUpsert fails if upserting an incremental job's rows would lose a running total, or would bring an older row
// back.
func (t *Table) checkUpsert(ctx context.Context, s *session, key []column, winners string) error {
	var from, problem string
	switch names := nameList(key); {
	case t.draft.GetReplacesResult():
		from = fmt.Sprintf("FROM %s GROUP BY %s HAVING count(*) > 1", winners, names)
		problem = "several totals have the same key: let &key= name all columns of the GROUP BY, and grouping() too after ROLLUP or CUBE"
	case t.draft.GetFollowsLaterRun():
		from = fmt.Sprintf("FROM %s JOIN %s USING (%s)", winners, s.table(), names)
		problem = "the table has rows with the keys of the retried records, and a later run may have written them: " +
			"put the records that still count into a new input file, from: millrace dead export " + t.draft.GetJobId()
	default:
		return nil
	}
	if found, err := s.finds(ctx, from); err != nil || !found {
		return err
	}
	return processor.Fatal("%s", problem)
}
