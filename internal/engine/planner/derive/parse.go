package derive

import (
	"context"
	"errors"
)

// Parse returns the parse tree of one SELECT, as json_serialize_sql writes it. For another statement,
// and for a PIVOT without a list of values, it returns ErrNoTree.
func Parse(ctx context.Context, q Querier, query string) (map[string]any, error) {
	return parseOne(ctx, q, query)
}

// ColumnNames returns the names that DuckDB gives expressions of a SELECT list that have no alias.
func ColumnNames(ctx context.Context, q Querier, expressions []map[string]any) ([]string, error) {
	return printExpressions(ctx, q, expressions)
}

// Locate adds a line of the query and a caret to a *Refusal that has a position. It returns other errors
// unchanged.
func Locate(err error, query string) error {
	r, ok := errors.AsType[*Refusal](err)
	if !ok {
		return err
	}
	if r.Position >= 0 && r.Position <= len(query) {
		r.show(query)
	}
	return r
}

// QueryIn returns the query in one of a step's statements that run before its query; "" if it reads only `batch`.
func QueryIn(statement string) string {
	if match := enumStatement.FindStringSubmatch(statement); match != nil {
		return match[1]
	}
	return ""
}
