package attempt

import (
	"fmt"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestFailure_MessageNamesInput(t *testing.T) {
	split := func(path string, from, to, extent int64, unit workpb.Unit) *workpb.Split {
		return &workpb.Split{From: from, To: to, Source: &workpb.Fragment{Path: path, Extent: extent, Unit: unit}}
	}
	whole := split("/a.csv", 0, 10, 10, workpb.Unit_UNIT_BYTES)
	for _, c := range []struct {
		message string
		splits  []*workpb.Split
		want    string
	}{
		{"it failed", nil, "it failed"},
		{"it failed", []*workpb.Split{whole}, "it failed (input: /a.csv)"},
		{"/a.csv: it failed", []*workpb.Split{whole}, "/a.csv: it failed"},
		{"the table is too long", []*workpb.Split{whole}, "the table is too long (input: /a.csv)"},
		{"it failed\n\nLINE 1: x\n        ^", []*workpb.Split{whole}, "it failed (input: /a.csv)\n\nLINE 1: x\n        ^"},
		{"it failed", []*workpb.Split{split("/a.csv", 5, 9, 10, workpb.Unit_UNIT_BYTES)}, "it failed (input: /a.csv, bytes 5 to 9)"},
		{"it failed", []*workpb.Split{split("/a.parquet", 0, 9, 10, workpb.Unit_UNIT_ROWS)}, "it failed (input: /a.parquet, rows 0 to 9)"},
		{"it failed", []*workpb.Split{split("", 2, 4, 10, workpb.Unit_UNIT_RECORDS)}, "it failed (input: records 2 to 4)"},
		{"it failed", []*workpb.Split{whole, split("/b.csv", 0, 1, 1, 0)}, "it failed (input: 2 files, from /a.csv to /b.csv)"},
	} {
		got := addInputNameToFailure(&pb.Failure{Message: c.message}, nil, &workpb.Lease{Splits: c.splits})
		if got.GetMessage() != c.want {
			t.Errorf("got %q, want %q", got.GetMessage(), c.want)
		}
	}
	table := processor.Fatal("the table t (/t.csv): it failed").MarkInSideTable()
	if got := addInputNameToFailure(table.Detail, fmt.Errorf("step: %w", table), &workpb.Lease{Splits: []*workpb.Split{whole}}); got.GetMessage() != "the table t (/t.csv): it failed" {
		t.Errorf("got %q", got.GetMessage())
	}
	full := fmt.Errorf("write: %w", syscall.ENOSPC)
	if got := addInputNameToFailure(&pb.Failure{Message: "full"}, full, &workpb.Lease{Splits: []*workpb.Split{whole}}); got.GetMessage() != "full" {
		t.Errorf("got %q", got.GetMessage())
	}
	if addInputNameToFailure(nil, nil, &workpb.Lease{Splits: []*workpb.Split{whole}}) != nil {
		t.Error("a failure was made of none")
	}
}
