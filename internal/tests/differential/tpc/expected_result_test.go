package tpc

import (
	"context"
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// This file decides whether a query's result is correct when several results are. For example, if the keys are 1, 2, 2
// and 3, then ORDER BY key LIMIT 2 must return the first row, followed by either of the next two. The expected result
// is therefore a list of tie groups, rather than a list of rows.

// row holds nil for NULL, a float64 for a DOUBLE, and text for any other value.
type row []any

func arrowToRows(batch arrow.RecordBatch) []row {
	rows := make([]row, batch.NumRows())
	for i := range rows {
		rows[i] = make(row, batch.NumCols())
		for c, values := range batch.Columns() {
			if floats, ok := values.(*array.Float64); ok && values.IsValid(i) {
				rows[i][c] = floats.Value(i)
			} else if values.IsValid(i) {
				rows[i][c] = strings.Clone(values.ValueStr(i))
			}
		}
	}
	return rows
}

// approxEqual compares two rows. It ignores the last digits of floats, which depend on the order of additions.
func (r row) approxEqual(other row) bool {
	return slices.EqualFunc(r, other, func(a, b any) bool {
		x, isFloat := a.(float64)
		y, bothFloats := b.(float64)
		return a == b || isFloat && bothFloats && (math.Abs(x-y) <= 1e-10*math.Abs(y) || math.IsNaN(x) && math.IsNaN(y))
	})
}

// expectedResult describes all correct results of a query.
type expectedResult struct {
	columns []string // names and types
	// tieGroups has the query's rows before LIMIT and OFFSET are applied. Rows that ORDER BY ranks equally form one
	// group. The rows of a group may come in any order, and a LIMIT may keep any of them.
	tieGroups [][]row
	// The result consists of the rows in the range [firstRow, endRow), numbered across all groups.
	firstRow, endRow int
}

var (
	finalLimitPattern  = regexp.MustCompile(`(?i)\sLIMIT\s+(\d+)(?:\s+OFFSET\s+(\d+))?$`)
	lastOrderByPattern = regexp.MustCompile(`(?is).*ORDER\s+BY(.*)`)
)

// computeExpectedResult gets a query's result from DuckDB. To find the groups of tied rows, it runs the query twice,
// breaking ties in opposite directions. A group ends at each position up to which both runs have returned the same set
// of rows.
func computeExpectedResult(ctx context.Context, db duckdb.DB, query string) (*expectedResult, error) {
	columns, err := db.Describe(ctx, query)
	if err != nil {
		return nil, err
	}

	// Remove the final LIMIT and OFFSET, which checkRows applies instead.
	expected, limit := &expectedResult{}, math.MaxInt32
	if found := finalLimitPattern.FindStringSubmatch(query); found != nil {
		query = strings.TrimSuffix(query, found[0])
		limit, _ = strconv.Atoi(found[1])
		expected.firstRow, _ = strconv.Atoi(found[2]) // 0 without OFFSET
	}

	// Append all columns as tie-breakers. An ORDER BY with unbalanced parentheses after it belongs to a subquery or a
	// window, so the query then needs one of its own.
	if keys := lastOrderByPattern.FindStringSubmatch(query); keys != nil && strings.Count(keys[1], "(") == strings.Count(keys[1], ")") {
		query += ", "
	} else {
		query += " ORDER BY "
	}
	var up, down []string
	for i, c := range columns {
		expected.columns = append(expected.columns, c.GetName()+" "+c.GetType())
		up, down = append(up, fmt.Sprint(i+1, " ASC NULLS FIRST")), append(down, fmt.Sprint(i+1, " DESC NULLS LAST"))
	}

	ascending, err := queryRows(ctx, db, query+strings.Join(up, ", "))
	if err != nil {
		return nil, err
	}
	descending, err := queryRows(ctx, db, query+strings.Join(down, ", "))
	if err != nil {
		return nil, err
	}
	expected.endRow = max(expected.firstRow, min(expected.firstRow+limit, len(ascending)))
	return expected, expected.buildTieGroups(ascending, descending)
}

func queryRows(ctx context.Context, db duckdb.DB, query string) (rows []row, err error) {
	result, err := db.Query(ctx, query)
	if err != nil {
		return nil, err
	}
	defer result.Close()
	for batch, err := range result.Records() {
		if err != nil {
			return nil, err
		}
		rows = append(rows, arrowToRows(batch)...)
	}
	return rows, nil
}

// buildTieGroups divides the rows into tie groups, given the results of breaking ties in both directions.
func (e *expectedResult) buildTieGroups(ascending, descending []row) error {
	// surplus counts how much more often each row has appeared in ascending than in descending. It is empty exactly
	// where a group ends.
	surplus, start := map[string]int{}, 0
	add := func(r row, n int) {
		key := fmt.Sprintf("%#v", r)
		if surplus[key] += n; surplus[key] == 0 {
			delete(surplus, key)
		}
	}

	for i := 0; i < min(len(ascending), len(descending)) && start < e.endRow; i++ {
		add(ascending[i], 1)
		add(descending[i], -1)
		if len(surplus) == 0 {
			e.tieGroups, start = append(e.tieGroups, ascending[start:i+1]), i+1
		}
	}

	if len(surplus) > 0 || len(ascending) != len(descending) {
		return fmt.Errorf("two runs of DuckDB differ after row %d", start)
	}
	return nil
}

// isEmpty reports whether the query found nothing: it has no rows, or one row of NULLs and zeros.
func (e *expectedResult) isEmpty() bool {
	found := func(value any) bool { return value != nil && value != "0" }
	return e.endRow == e.firstRow || e.endRow == 1 && !slices.ContainsFunc(e.tieGroups[0][0], found)
}

// checkRows returns an error if the rows are not a correct result.
func (e *expectedResult) checkRows(got []row) error {
	if len(got) != e.endRow-e.firstRow {
		return fmt.Errorf("%d rows, want %d", len(got), e.endRow-e.firstRow)
	}

	start := 0
	for _, group := range e.tieGroups {
		unused := slices.Clone(group)
		for at := max(start, e.firstRow); at < min(start+len(group), e.endRow); at++ {
			i := slices.IndexFunc(unused, got[at-e.firstRow].approxEqual)
			if i < 0 {
				return fmt.Errorf("row %d is %v, want %v or one of its %d ties", at-e.firstRow+1, got[at-e.firstRow], unused[0],
					len(unused)-1)
			}
			unused = slices.Delete(unused, i, i+1)
		}
		start += len(group)
	}
	return nil
}

func TestExpectedResult_AcceptsOnlyValidTieOrders(t *testing.T) {
	longtest.Skip(t)
	const from = "SELECT v FROM (VALUES (1, 'c'), (2, 'a'), (2, 'b'), (2, 'd'), (3, NULL)) t(k, v)"
	db := openDuckDB(t)
	for _, c := range []struct {
		query string
		got   []row
		right bool
	}{
		{from + " ORDER BY k LIMIT 2", []row{{"c"}, {"d"}}, true},
		{from + " ORDER BY k LIMIT 2", []row{{"a"}, {"c"}}, false},
		{from + " ORDER BY k LIMIT 2", []row{{"c"}}, false},
		{from + " ORDER BY k LIMIT 3", []row{{"c"}, {"b"}, {"b"}}, false},
		{from + " ORDER BY k LIMIT 9 OFFSET 3", []row{{"a"}, {nil}}, true},
		{from + " ORDER BY k LIMIT 9 OFFSET 3", []row{{"a"}, {""}}, false},
		{from + " LIMIT 2", []row{{nil}, {"b"}}, true},
		{"FROM (" + from + " ORDER BY k LIMIT 1)", []row{{"a"}}, false},
		{"SELECT 0.1::DOUBLE + 0.2", []row{{0.3}}, true},
		{"SELECT 0.1::DOUBLE + 0.2", []row{{0.3000001}}, false},
	} {
		want, err := computeExpectedResult(t.Context(), db, c.query)
		if err != nil {
			t.Fatal(err)
		}
		if err := want.checkRows(c.got); (err == nil) != c.right {
			t.Errorf("%s with the result %v: got %v, want right = %t", c.query, c.got, err, c.right)
		}
	}
}
