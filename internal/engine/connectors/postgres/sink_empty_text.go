package postgres

import (
	"context"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
)

// checkFitsEmptyText fails if a batch has numbers or times for a column that is text only because an earlier job had no
// values for it. See format.CheckFitsEmptyText. It examines each column once, at the first such value.
func (w *stagingWriter) checkFitsEmptyText(batch arrow.RecordBatch) error {
	for i, c := range w.buffer.targetColumns {
		values := batch.Column(i)
		becomesText := c.Type == "text" && format.IsNumberOrTime(values.DataType())
		if !becomesText || values.NullN() == values.Len() || slices.Contains(w.checkedTextColumns, c) {
			continue
		}

		isEmpty, err := w.session.isEmptyInOwnTable(w.ctx, c)
		if err != nil {
			return w.tableSink.explainWriteError(err)
		}
		if isEmpty {
			typ := postgresTypeForField(batch.Schema().Field(i))
			change := fmt.Sprintf("ALTER COLUMN %s TYPE %s USING NULL", quoteIdentifier(c.Name), typ)
			return format.EmptyTextError(c.Name, "run "+w.session.alterTableSQL([]string{change}))
		}
		w.checkedTextColumns = append(w.checkedTextColumns, c)
	}
	return nil
}

// isEmptyInOwnTable reports whether Millrace has created the output table, and all of its rows are NULL in a column. It
// returns false for a table without rows, and for one that the user may not read.
func (s *sinkSession) isEmptyInOwnTable(ctx context.Context, c column) (bool, error) {
	isOwn, err := s.queryExists(ctx, "FROM pg_class WHERE oid = to_regclass($1) AND obj_description(oid, 'pg_class') = $2 "+
		"AND has_table_privilege(oid, 'SELECT')", s.quotedTableName(), createdByMillraceComment)
	if !isOwn {
		return false, err
	}
	return s.queryExists(ctx, fmt.Sprintf("FROM %s WHERE NOT EXISTS (SELECT FROM %[1]s WHERE %s IS NOT NULL)",
		s.quotedTableName(), quoteIdentifier(c.Name)))
}
