package pg

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"github.com/jackc/pgx/v5/pgtype"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// selectStatement is the SELECT that reads a job's rows and columns from a table. No text from the plan goes into the
// SQL. The plan's values are passed as parameters, and the plan's column names are only used to look up the
// table's own names.
type selectStatement struct {
	table                 *Table
	selectedColumnIndexes []int // the indexes of the selected columns
	selectExpressions     []string
	resultFormatCodes     []int16
	whereConditions       []string
	parameterValues       [][]byte
	parameterTypeOIDs     []uint32 // the type OID of each of the values
}

// newSelectStatement returns the statement for the columns, the filter and the cursor range that a plan asks for.
func (t *Table) newSelectStatement(wanted *workpb.PostgresRead) *selectStatement {
	s := &selectStatement{table: t}
	selection := wanted.GetSelection()
	for i, c := range t.columns {
		if selection == nil || slices.Contains(selection.GetColumns(), c.name) {
			sql, format := c.selectExpression()
			s.selectedColumnIndexes = append(s.selectedColumnIndexes, i)
			s.selectExpressions = append(s.selectExpressions, sql)
			s.resultFormatCodes = append(s.resultFormatCodes, format)
		}
	}

	if condition := s.pushDownCondition(selection.GetRows()); condition != "" {
		s.whereConditions = append(s.whereConditions, condition)
	}

	// A serial value is unique, so its range is exact. Many rows may share a time, so the last time is read again.
	if cursor := wanted.GetCursor(); cursor.GetSerial() {
		s.addCursorBound(cursor, ">", cursor.GetAfter())
		s.addCursorBound(cursor, "<=", cursor.GetUntil())
	} else {
		s.addCursorBound(cursor, ">=", cursor.GetAfter())
	}
	return s
}

// addCursorBound adds a condition for one end of a cursor's range. It does nothing if the value is empty.
func (s *selectStatement) addCursorBound(cursor *workpb.Cursor, operator, value string) {
	if value != "" {
		// Pass 0 as the parameter's type, so that PostgreSQL infers the column's type for it.
		s.whereConditions = append(s.whereConditions, quoteIdentifier(cursor.GetColumn())+" "+operator+" "+s.bindParameter(0, value))
	}
}

// bindParameter adds a value as a query parameter, and returns the SQL that refers to it, such as $1.
func (s *selectStatement) bindParameter(typ uint32, value string) string {
	s.parameterValues = append(s.parameterValues, []byte(value))
	s.parameterTypeOIDs = append(s.parameterTypeOIDs, typ)
	return "$" + strconv.Itoa(len(s.parameterValues))
}

// buildSQL returns the query, with the given additional conditions.
func (s *selectStatement) buildSQL(extraConditions ...string) string {
	query := "SELECT " + strings.Join(s.selectExpressions, ", ") + " FROM " + s.table.fromSQLWithAliases()
	if all := slices.Concat(s.whereConditions, extraConditions); len(all) > 0 {
		query += " WHERE " + strings.Join(all, " AND ")
	}
	return query
}

// pushDownCondition translates a condition to SQL. The SQL is true for all rows that pass the condition, and may be
// true for other rows too. The result is "" if the SQL would be true for all rows.
func (s *selectStatement) pushDownCondition(c *workpb.Condition) string {
	operator := c.GetOperator()
	if operator != "AND" && operator != "OR" {
		return s.pushDownComparison(c)
	}

	var operands []string
	for _, operand := range c.GetOperands() {
		if sql := s.pushDownCondition(operand); sql != "" {
			operands = append(operands, sql)
		} else if operator == "OR" {
			return ""
		}
	}
	if len(operands) < 2 {
		return strings.Join(operands, "")
	}
	return "(" + strings.Join(operands, " "+operator+" ") + ")"
}

// pushDownComparison is like pushDownCondition, for a test of a single column.
func (s *selectStatement) pushDownComparison(comparison *workpb.Condition) string {
	at := slices.IndexFunc(s.table.columns, func(c *column) bool { return c.name == comparison.GetColumn().GetName() })
	// Don't push down a test on a column that is read as text. It may have a composite type, for which IS NULL and
	// IS NOT NULL can both be false.
	if at < 0 || s.table.columns[at].typeMapping == &textFallbackMapping {
		return ""
	}

	c := s.table.columns[at]
	operator := comparison.GetOperator()
	switch {
	case operator == "IS NULL", operator == "IS NOT NULL":
		return quoteIdentifier(c.nameInDatabase) + " " + operator
	case c.filterParameterOID == 0, c.ArrayDimensions > 0, !slices.Contains([]string{"=", "<>", "<", "<=", ">", ">="}, operator):
		return ""
	// For text, push down only equality, because PostgreSQL's collation may differ from DuckDB's.
	case c.filterParameterOID == pgtype.TextOID && (operator != "=" || !s.table.serverCanEncode(comparison.GetValue())):
		return ""
	}

	value, ok := c.formatFilterLiteral(comparison.GetValue())
	if !ok {
		return ""
	}
	return fmt.Sprintf("%s %s %s", quoteIdentifier(c.nameInDatabase), operator, s.bindParameter(c.filterParameterOID, value))
}

// serverCanEncode reports whether the database's encoding is known to have all characters of a text.
func (t *Table) serverCanEncode(text string) bool {
	isNonASCII := func(c rune) bool { return c > unicode.MaxASCII }
	return t.conn.PgConn().ParameterStatus("server_encoding") == "UTF8" || !strings.ContainsFunc(text, isNonASCII)
}

// FormatReadQuery returns the query that Read runs, with the values of its parameters.
func (t *Table) FormatReadQuery(wanted *workpb.PostgresRead) string {
	s := t.newSelectStatement(wanted)
	query := s.buildSQL()
	for i, value := range s.parameterValues {
		query += fmt.Sprintf("; $%d is %s", i+1, value)
	}
	return query
}
