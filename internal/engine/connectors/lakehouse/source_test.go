package lakehouse

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/delta"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/iceberg"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// planSparkTable plans a table that Spark has made, such as delta/testdata/vectors. The function change may edit the
// table's description.
func planSparkTable(t *testing.T, name string, change func(*lake.Snapshot, *lake.DataFile)) (*workpb.Plan, error) {
	t.Helper()
	folder, err := filepath.Abs(name)
	if err != nil {
		t.Fatal(err)
	}
	var table lake.Table = delta.Open(lake.NewStorage(nil), folder)
	if strings.HasPrefix(name, "iceberg") {
		table = iceberg.Open(lake.NewStorage(nil), folder)
	}
	s, err := table.Snapshot(t.Context(), lake.SnapshotSelector{})
	if err != nil {
		t.Fatal(err)
	}
	var files []*lake.DataFile
	for f, err := range table.Files(t.Context(), s) {
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, f)
	}
	for _, f := range files {
		change(s, f)
	}
	plan, err := newSnapshotReadPlan(s, files, name)
	if err != nil {
		return nil, err
	}
	return plan, source.FillLakeRowCounts(t.Context(), plan.GetFragments(), source.Options{})
}

// sortedRows reads a plan's files in splits of the given number of rows. It returns the rows as JSON, sorted.
func sortedRows(t *testing.T, plan *workpb.Plan, size int64) (rows []string, _ error) {
	t.Helper()
	for _, f := range plan.GetFragments() {
		for from := int64(0); from < f.GetExtent(); from += size {
			part := source.NewReader(nil, plan, source.Options{}).Parts([]*workpb.Split{{Source: f, From: from, To: min(from+size, f.GetExtent())}})[0]
			before := len(rows)
			for batch, err := range part.Records(t.Context()) {
				if err != nil {
					return nil, err
				}
				for line := range bytes.Lines(format.FormatJSONLines(batch)) {
					rows = append(rows, string(line))
				}
			}
			if got := int64(len(rows) - before); got != part.ToRow-part.FromRow {
				t.Errorf("%s: the positions %d to %d have %d rows", f.GetName(), part.FromRow, part.ToRow, got)
			}
		}
	}
	slices.Sort(rows)
	return rows, nil
}

func TestSource_ReadsSameRowsAsSpark(t *testing.T) {
	answers, _ := filepath.Glob("*/testdata/*.parquet")
	if len(answers) < 2 {
		t.Fatal("Spark's answers are missing")
	}
	for _, answer := range answers {
		name := strings.TrimSuffix(strings.TrimPrefix(answer, ""), ".parquet")
		t.Run(name, func(t *testing.T) {
			plan, err := planSparkTable(t, name, func(*lake.Snapshot, *lake.DataFile) {})
			info, missing := os.Stat(answer)
			if err != nil || missing != nil {
				t.Fatal(err, missing)
			}
			plain := &workpb.Fragment{Path: answer, SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(), Extent: 1}
			if _, err := source.Sniff(t.Context(), &pb.Source{}, []*workpb.Fragment{plain}, source.Options{}); err != nil {
				t.Fatal(err)
			}
			want, err := sortedRows(t, &workpb.Plan{Format: plan.GetFormat(), Columns: plan.GetColumns(), Fragments: []*workpb.Fragment{plain}}, 1<<20)
			if err != nil {
				t.Fatal(err)
			}
			for _, size := range []int64{1 << 20, int64(len(want)/30 + 1)} {
				if got, err := sortedRows(t, plan, size); err != nil || !slices.Equal(got, want) {
					t.Errorf("in splits of %d rows: %v\ngot  %.900s\nwant %.900s", size, err, strings.Join(got, ""), strings.Join(want, ""))
				}
			}
		})
	}
}

func TestSource_RefusesFileThatContradictsLog(t *testing.T) {
	for want, change := range map[string]func(*lake.Snapshot, *lake.DataFile){
		"bytes, and not": func(_ *lake.Snapshot, f *lake.DataFile) { f.SizeBytes++ },
		"rows, and not":  func(_ *lake.Snapshot, f *lake.DataFile) { f.RowCount++ },
		"but it has only 7 rows": func(_ *lake.Snapshot, f *lake.DataFile) {
			if len(f.Deletes) > 0 {
				f.RowCount = 7
			}
		},
		"as after a vacuum": func(_ *lake.Snapshot, f *lake.DataFile) {
			for i := range f.Deletes {
				f.Deletes[i].Path += "-gone"
			}
		},
		"has the type BIGINT where the table has DOUBLE": func(s *lake.Snapshot, _ *lake.DataFile) { s.Columns[0].Type = "DOUBLE" },
		`two fields named "ID"`:                          func(s *lake.Snapshot, _ *lake.DataFile) { s.Columns[1].Name = "ID" },
	} {
		plan, err := planSparkTable(t, "delta/testdata/vectors", change)
		if err == nil {
			_, err = sortedRows(t, plan, 1<<20)
		}
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want an error with %q, got %v", want, err)
		}
	}
}

func TestSource_PlansWithoutOpeningDataFiles(t *testing.T) {
	plan, err := planSparkTable(t, "delta/testdata/vectors", func(_ *lake.Snapshot, f *lake.DataFile) {
		f.Path += "-gone"
		for i := range f.Deletes {
			f.Deletes[i].Path += "-gone"
		}
	})
	if err != nil || len(plan.GetFragments()) == 0 {
		t.Fatal(plan, err)
	}
}
