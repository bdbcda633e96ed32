package postgres

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A job can apply a stream of changes, such as Debezium's, to a table. With &key=id&delete=gone in the URL, a row whose
// column "gone" is true deletes the row with its key, and any other row is upserted. The flag travels with the rows
// through the staging or temporary table, and is never written to the output table.

// deleteFlagColumn is the staging table's column that marks a row as a delete. It receives the result's delete column.
// The output table doesn't have it.
var deleteFlagColumn = column{Name: "_millrace_delete", Type: "boolean", BaseType: "boolean"}

// deleteColumnName returns the name of the result's column that marks deletes. It is empty if the job has none.
func (s *sinkSession) deleteColumnName() pg.Name { return pg.ParseName(s.spec.GetDelete()) }

// deleteColumnIndex returns the index of the result's column that marks deletes; -1 if the job has none.
func (s *sinkSession) deleteColumnIndex(result []column) (int, error) {
	name := s.deleteColumnName()
	if name.Unquoted == "" {
		return -1, nil
	}
	at, err := name.IndexIn(columnNames(result))
	switch {
	case err != nil:
		return -1, err
	case at < 0:
		return -1, processor.Fatal("the result has no column %q to mark the deletes in the table %s; its columns are %.500s",
			name.Unquoted, s.spec.GetTable(), joinQuotedNames(result))
	// Allow an unknown type, because CheckColumns has only names. Allow text, because Debezium writes "true".
	case !slices.Contains([]string{"", "boolean", "text"}, result[at].Type):
		return -1, processor.Fatal("the column %q marks deletes, but has the type %s: make it a condition, as in op = 'd' AS %[1]s",
			name.Unquoted, result[at].Type)
	}
	return at, nil
}

// warnIfNullKey emits a note the first time it finds a row whose key columns are all NULL. A delete event has such a
// key if the query takes the key from the event's new row, which a delete lacks.
func (t *TableSink) warnIfNullKey(mapping columnMapping, batch arrow.RecordBatch, notify func(*pb.Note)) {
	if len(mapping.keyColumns) == 0 || notify == nil || t.hasWarnedOfNullKey.Load() {
		return
	}

	var key []arrow.Array
	for _, c := range mapping.keyColumns {
		key = append(key, batch.Column(slices.Index(mapping.targetColumns, c)))
	}
	for row := range int(batch.NumRows()) {
		if !slices.ContainsFunc(key, func(values arrow.Array) bool { return values.IsValid(row) }) {
			t.hasWarnedOfNullKey.Store(true)
			notify(note.NullKey.New("name", t.spec.GetTable()))
			return
		}
	}
}

// outputColumns returns the columns that are written to the output table: all except deleteFlagColumn.
func (m columnMapping) outputColumns() []column {
	return slices.DeleteFunc(slices.Clone(m.targetColumns), func(c column) bool { return c == deleteFlagColumn })
}

func (m columnMapping) hasDeleteFlag() bool {
	return slices.Contains(m.targetColumns, deleteFlagColumn)
}

// nullifyNonKeysInDeletes wraps the encoders so that the non-key columns of a delete are NULL. Debezium fills these
// columns with values such as "". A uuid column would refuse such a value, and then the row would not be deleted.
func (m columnMapping) nullifyNonKeysInDeletes(encoders []valueEncoder) {
	flagAt := slices.Index(m.targetColumns, deleteFlagColumn)
	for i, encode := range encoders {
		if flagAt < 0 || i == flagAt || slices.Contains(m.keyColumns, m.targetColumns[i]) {
			continue
		}
		encoders[i] = func(to []byte, row int) ([]byte, bool) {
			if flag, _ := encoders[flagAt](to, row); bytes.EqualFold(flag[len(to):], []byte("true")) {
				return to, true
			}
			return encode(to, row)
		}
	}
}

// deleteFlaggedRowsSQL returns the statements that apply the deletes: they remove every key for which some row is
// marked as a delete. The upsert runs afterwards, so a key that is deleted and then written again gets a fresh row, as
// it would in a later commit. SQL's IN doesn't match keys that contain NULL, so a second statement deletes such keys.
// That statement scans the table only if there is such a key.
func (s *sinkSession) deleteFlaggedRowsSQL(from string, mapping columnMapping) string {
	key := joinQuotedNames(mapping.keyColumns)
	marked := fmt.Sprintf("SELECT %s FROM %s WHERE %s", key, from, deleteFlagColumn.Name)
	withNull := fmt.Sprintf("%s AND num_nulls(%s) > 0", marked, key)
	return fmt.Sprintf(`DELETE FROM %[1]s WHERE (%[2]s) IN (%[3]s);
		DELETE FROM %[1]s WHERE EXISTS (%[4]s) AND num_nulls(%[2]s) > 0 AND EXISTS (SELECT %[2]s INTERSECT %[4]s)`,
		s.quotedTableName(), key, marked, withNull)
}
