package lake

import (
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestMayMatch_SkipsOnlyFilesThatCannotMatch(t *testing.T) {
	for _, c := range []struct {
		typ, min, max, operator, value string
		mayMatch                       bool
	}{
		{"BIGINT", "9007199254740993", "9007199254740993", "=", "9007199254740992", false},
		{"BIGINT", "9", "10", ">=", "10", true},
		{"BIGINT", "9", "10", ">", "10", false},
		{"BIGINT", "1e999999999", "1/2", "=", "7", true},
		{"DECIMAL(9,2)", "-1.25", "0.5", "<", "-125", false},
		{"DECIMAL(9,2)", "-1.25", "0.5", "=", "50", true},
		{"DATE", "1969-12-31", "1970-01-02", "<=", "-1", true},
		{"DATE", "1969-12-31", "1970-01-02", ">", "1", false},
		{"DATE", "0044-03-15 (BC)", "infinity", "<", "-800000", true},
		{"TIMESTAMP", "1970-01-01 00:00:00.000001", "1970-01-01T00:00:01", "<", "1", false},
		{"TIMESTAMP WITH TIME ZONE", "1970-01-01 01:00:00+01", "1970-01-01 00:00:01+00:00", "=", "0", true},
		// The bounds have no time zone, so they can't rule out the file.
		{"TIMESTAMP WITH TIME ZONE", "1970-01-01 00:00:00", "1970-01-01 00:00:00", ">", "0", true},
		{"FLOAT", "0.1", "0.1", "=", "0.10000000149011612", true},
		{"DOUBLE", "1", "2", ">", "3", true}, // a row may be NaN, which is greater than 3
		{"DOUBLE", "1", "2", "=", "NaN", true},
		{"DOUBLE", "1", "2", "=", "3", false},
		{"VARCHAR", "a", "z", "=", "é", false},
		{"UUID", "a", "b", "=", "1", true},
		{"BIGINT", "1", "2", "IS NULL", "", true},
		{"BIGINT", "1", "2", "", "", true},
	} {
		f := &DataFile{RowCount: -1, BoundsByColumn: map[string]ColumnBounds{"c": {Min: &c.min, Max: &c.max, NullCount: -1}}}
		if got := f.MayMatch(&workpb.Condition{Operator: c.operator, Column: &workpb.Column{Name: "c", Type: c.typ}, Value: c.value}); got != c.mayMatch {
			t.Errorf("%v: got %t", c, got)
		}
	}
}
