//go:build cgo

package sql

import (
	"fmt"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// positionCollector is an output that collects the input file and offset of each record that a step writes.
type positionCollector []string

func (positionCollector) Write([]byte) (int, error) {
	return 0, fmt.Errorf("no bytes are written by SQL")
}

func (p *positionCollector) WriteRecords(batch arrow.RecordBatch) error {
	for row := range int(batch.NumRows()) {
		file, offset := batch.(processor.RowLocator).LocateRow(row)
		*p = append(*p, fmt.Sprint(file, " ", offset))
	}
	return nil
}

func TestIdentityQuery_KeepsRowPositions(t *testing.T) {
	quoted := csvInput(columns("a BIGINT", "s VARCHAR"), textPart("x", 4, "1,\"\n\"\n\n2,x\n"), textPart("y", -1, "3,z\n"))
	for _, c := range []struct {
		in   processor.Input
		want string
	}{
		{quoted, "x 4, x 11, y -1"},
		{csvInput(columns("s VARCHAR"), textPart("x", 0, "a\n\nb")), "x 0, x 2, x 3"},
		{csvInput(columns("a BIGINT", "s VARCHAR"), textPart("x", 0, "1,a\nx,b\n3,c\n")), "x 0, x 8"},
		{jsonInput(columns("a BIGINT"), textPart("x", 0, "\n{\"a\":1}\n"), textPart("y", 7, "{\"a\":2}\n{\"a\":3}")), "x 1, y 7, y 15"},
	} {
		var got positionCollector
		step, err := newStep(&workpb.SqlStep{Query: IdentityQuery}, Options{})
		if err != nil {
			t.Fatal(err)
		}
		a := newAttempt(t)
		a.maxBadRecords, a.MaySkipBadRecords = 1, true
		err = step.Run(t.Context(), &a.Attempt, c.in, &got)
		if text := strings.Join(got, ", "); err != nil || text != c.want {
			t.Errorf("got %s, %v, want %s", text, err, c.want)
		}
		step.Close()
	}
}
