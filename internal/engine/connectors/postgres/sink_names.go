package postgres

import (
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxIdentifierBytes is the length at which PostgreSQL truncates names.
const maxIdentifierBytes = 63

func quoteIdentifier(name string) string { return pgx.Identifier{name}.Sanitize() }

// checkIdentifier refuses a name that PostgreSQL would not receive unchanged.
func checkIdentifier(name, advice string) error {
	switch {
	case len(name) > maxIdentifierBytes:
		return processor.Fatal("the name %.200q has %d bytes, and PostgreSQL would cut it to %d: %s",
			name, len(name), maxIdentifierBytes, advice).MarkInSideTable()
	case strings.Contains(name, "\x00"):
		return processor.Fatal("the name %q has a zero byte, which PostgreSQL can't store: %s", name, advice).MarkInSideTable()
	}
	return nil
}

// quotedTableName returns the output table's quoted name.
func (s *sinkSession) quotedTableName() string { return s.tableName.Sanitize() }

// nameInOutputSchema returns the quoted name of another table in the output table's schema.
func (s *sinkSession) nameInOutputSchema(name string) string {
	return append(slices.Clone(s.tableName[:len(s.tableName)-1]), name).Sanitize()
}

// columnMapping maps a result's columns to the columns of a table.
type columnMapping struct {
	targetColumns []column // the table column, or deleteFlagColumn, for each result column
	keyColumns    []column
}

// mapResultColumns matches a result's columns with the table's columns. If the table doesn't exist yet, table is
// empty, and the result's columns are used.
func (s *sinkSession) mapResultColumns(result, table []column) (mapping columnMapping, err error) {
	if len(table) == 0 {
		table = result
	}
	names := columnNames(table)
	flagAt, err := s.deleteColumnIndex(result)
	if err != nil {
		return mapping, err
	}

	for i, c := range result {
		if i == flagAt {
			mapping.targetColumns = append(mapping.targetColumns, deleteFlagColumn)
			continue
		}
		if err := checkIdentifier(c.Name, "rename the column with AS"); err != nil {
			return mapping, err
		}
		at, err := pg.IndexOfName(names, c.Name)
		if err != nil {
			return mapping, err
		} else if at < 0 {
			return mapping, s.missingColumnError(c, result, table)
		}
		mapping.targetColumns = append(mapping.targetColumns, table[at])
	}

	mapping.keyColumns, err = s.findKeyColumns(mapping.targetColumns, "result")
	return mapping, err
}

// missingColumnError returns the error for a column that the table lacks. The message suggests a statement that adds
// all missing columns.
func (s *sinkSession) missingColumnError(first column, result, table []column) error {
	var adds []string
	for _, c := range findMissingColumns(result, table) {
		if !sqlname.Equal(c.Name, s.deleteColumnName().Unquoted) {
			adds = append(adds, c.addColumnClause())
		}
	}
	return processor.Fatal("the table %s has no column %q: rename it with AS, leave it out, or run %.2000s; the table has %.500s",
		s.spec.GetTable(), first.Name, s.alterTableSQL(adds), joinQuotedNames(table))
}

// findKeyColumns finds the job's key columns in the given list. The argument owner is used in error messages, and says
// whether the list describes the result or the table.
func (s *sinkSession) findKeyColumns(columns []column, owner string) (key []column, err error) {
	for _, written := range s.spec.GetKey() {
		name := pg.ParseName(written)
		at, err := name.IndexIn(columnNames(columns))
		if err != nil {
			return nil, err
		} else if at < 0 {
			return nil, processor.Fatal("the %s has no column %q for the key of the table %s; its columns are %.500s",
				owner, name.Unquoted, s.spec.GetTable(), joinQuotedNames(columns))
		}
		key = append(key, columns[at])
	}
	return key, nil
}

func columnNames(columns []column) (names []string) {
	for _, c := range columns {
		names = append(names, c.Name)
	}
	return names
}

// joinQuotedNames returns the quoted names, separated by commas.
func joinQuotedNames(columns []column) string {
	names := make([]string, len(columns))
	for i, c := range columns {
		names[i] = quoteIdentifier(c.Name)
	}
	return strings.Join(names, ", ")
}
