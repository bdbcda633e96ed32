//go:build cgo

package sql

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

func TestBadRecords_SearchFindsFirstFailingRecord(t *testing.T) {
	// The first line can't be read, and the column "unused" never fits its type.
	before := "too,many,fields\n" + strings.Repeat("x,1\n", 40_000)
	text := csvInput(columns("unused BIGINT", "v VARCHAR"), textPart("a.csv", 0, "x,1\n"), textPart("b.csv", 0, before+"x,first\nx,1\nx,second\n"))
	rows := processor.Input{Format: pb.Format_FORMAT_ARROW, Columns: columns("v VARCHAR"), Parts: []processor.Part{
		queryPart(t, "SELECT '1' AS v"), queryPart(t, "SELECT if(range = 4321, 'first', '1') AS v FROM range(5000)"),
	}}
	rows.Parts[1].Offset = 100
	const cast = "SELECT CAST(v AS BIGINT) FROM batch"
	for name, c := range map[string]struct {
		in        processor.Input
		query     string
		divisible bool
		want      string
	}{
		"text":            {text, cast, true, fmt.Sprintf(`b.csv %d {"v":"first"}`, len(before))},
		"rows":            {rows, cast, true, `part 4421 {"v":"first"}`},
		"one batch":       {text, cast, false, ""},
		"no single cause": {text, "SELECT CAST(count(v) AS TINYINT) FROM batch", true, ""},
	} {
		a := newAttempt(t)
		a.IsSplittable, a.maxBadRecords = c.divisible, 1
		written, err := runQuery(t, a, c.query, c.in)
		failure, _ := errors.AsType[*processor.Failure](err)
		if failure == nil || failure.Class != pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA {
			t.Fatalf("%s: %v", name, err)
		}
		got := ""
		for _, bad := range failure.Detail.GetBadRecords() {
			got += fmt.Sprint(bad.GetFile(), " ", bad.GetOffset(), " ", bad.GetRecord())
		}
		if got != c.want || len(written) > 40_001 || a.records > 40_005 {
			t.Errorf("%s: it names %q, want %q; %d records were read, and %d written", name, got, c.want, a.records, len(written))
		}
	}
}
