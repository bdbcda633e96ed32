//go:build cgo

package sql

import (
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestBadRecords_UnknownJSONFieldIsReported(t *testing.T) {
	in := jsonInput(columns("id BIGINT"), textPart("a", 0, "{\"id\":1}\n{\"id\":2}\n"), textPart("b", 5, "{\"id\":3}\n{\"id\":4,\"err\":{\"x\":1}}\n{\"id\":5}\n"))
	step := &workpb.SqlStep{Query: "SELECT * FROM batch", Members: []string{"", "id"}}
	at := newAttempt(t)
	_, err := runSQL(t, at, step, in)
	if !strings.Contains(fatalMessage(err), `b at 14: its field "err"`) {
		t.Errorf("a member that no column has: %v", err)
	}
	at = newAttempt(t)
	at.maxBadRecords = 1
	rows, err := runSQL(t, at, step, in)
	wantRows(t, rows, err, "1", "2", "3", "5")
}
