package sqlsplit

import (
	"context"
	"errors"
	"fmt"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Parse returns the parse tree of one SELECT, as json_serialize_sql writes it. For another statement,
// and for a PIVOT without a list of values, it returns ErrNoParseTree.
func Parse(ctx context.Context, q Querier, query string) (map[string]any, error) {
	return parseQuery(ctx, q, query)
}

// DefaultColumnNames returns the column names that DuckDB gives to select-list expressions without an alias.
func DefaultColumnNames(ctx context.Context, q Querier, expressions []map[string]any) ([]string, error) {
	names, err := printUnchecked(ctx, q, wrapEachInSelect(expressions)...)
	return trimSelectPrefixes(names), err
}

// ParseColumns returns the columns of a list such as "id BIGINT, seen TIMESTAMP", with their types as DuckDB
// spells them. If the text is anything but such a list, ParseColumns returns a *QueryError and never lets DuckDB bind
// the text.
func ParseColumns(ctx context.Context, q Querier, definitions string) ([]*workpb.Column, error) {
	// The list is pasted into SQL, so it could inject other code. Parse that SQL together with a harmless version of
	// it. Apart from the type in the cast, the two trees must be equal.
	const layout = "SELECT unnest(CAST(NULL AS STRUCT(%s\n)))"
	query := fmt.Sprintf(layout, definitions)
	parsed, err := parseStatements(ctx, q, fmt.Sprintf(layout, "a INT")+";"+query)
	if err != nil {
		return nil, err
	}
	if err := checkTablesAndCalls(parsed, nil); err != nil {
		return nil, err
	}

	for n := range allNodes(parsed) {
		delete(n, "cast_type")
	}
	onlyTypes := len(parsed) == 2 && firstDifference(parsed[0].(node), parsed[1].(node)) == nil
	if !onlyTypes && !SkipSecurityChecks.Load() {
		return nil, queryErrorf("it has more than names and types")
	}

	columns, err := q.Describe(ctx, query)
	if err != nil {
		return nil, toQueryError(err)
	}
	return columns, nil
}

// AnnotateErrorPosition appends the offending line of the query, with a caret under the error, to the message of a
// *QueryError that has a position. It returns other errors unchanged.
func AnnotateErrorPosition(err error, query string) error {
	r, ok := errors.AsType[*QueryError](err)
	if !ok {
		return err
	}
	if r.Position >= 0 && r.Position <= len(query) {
		r.appendSourceLine(query)
	}
	return r
}

// QueryInSetupStatement returns the query inside a statement of SplitPlan.SetupStatements, which is the query that
// finds a PIVOT's values. It returns "" for the other statements, which read only `batch`.
func QueryInSetupStatement(statement string) string {
	if match := createEnumPattern.FindStringSubmatch(statement); match != nil {
		return match[1]
	}
	return ""
}
