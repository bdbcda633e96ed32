//go:build cgo

package sql

import (
	"strings"
	"testing"
)

// A step without result columns was not bound by the planner, so it must check its parameters itself.
func TestParams_RoundingIsRejectedAtRunTime(t *testing.T) {
	a := newAttempt(t)
	a.Params = map[string]string{"min": "9.5"}
	in := csvInput(columns("n BIGINT"), textPart("n.csv", 0, "9\n10\n"))
	if _, err := runQuery(t, a, "FROM batch WHERE n > '9.5'", in); err == nil || !strings.Contains(err.Error(), "$min::DOUBLE") {
		t.Errorf("got %v, want a refusal", err)
	}
	rows, err := runQuery(t, a, "FROM batch WHERE n > '9.5'::DOUBLE", in)
	wantRows(t, rows, err, "10")
}
