//go:build cgo

package infer

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestDetectCSV_KeepsTitleThatEarlierRunsReadAsHeader(t *testing.T) {
	samples := []textreader.Sample{{Text: []byte("Report,,\nid,a,b\n1,x,y\n2,x,y\n"), IsWholeFile: true}}
	options := textreader.UserCSVOptions{Dialect: textreader.Dialect{MaxRecordBytes: 100}}
	for wantSkip, names := range [][]string{{"Report", "column1", "column2"}, {"id", "a", "b"}} {
		earlier := &workpb.Plan{Csv: &pb.Csv{Header: new(true)}}
		for _, name := range names {
			earlier.Columns = append(earlier.Columns, &workpb.Column{Name: name, Type: "VARCHAR"})
		}
		for _, r := range []Request{{LastRunSchema: earlier}, {PreviousPlan: earlier}} {
			if got := (&Input{Request: r}).detectCSV(samples, options).SkipLines; got != wantSkip {
				t.Errorf("after runs with the columns %q: skipped %d lines, want %d", names, got, wantSkip)
			}
		}
	}
}
