package source

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A growing file is listed twice, at arbitrary sizes. The bytes that were added in between are cut into splits at
// arbitrary offsets.
func TestSection_ReadsAppendedRecordsAtFileOffsets(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a.csv")
	csv := &pb.Csv{Delimiter: new(","), Quote: new(`"`), Header: new(true)}
	r := NewReader(&pb.Source{}, &workpb.Plan{Format: pb.Format_FORMAT_CSV, Csv: csv}, Options{})
	values := []string{"1,a\n", "2,\"b\n3,c\n\"\n", "4,\"\"\"\"\r\n", "5," + strings.Repeat("d", initialReadBytes) + "\n"}
	rapid.Check(t, func(t *rapid.T) {
		text, ends := "k,v\n", []int64{4}
		for _, record := range rapid.SliceOfN(rapid.SampledFrom(values), 1, 6).Draw(t, "records") {
			text += record
			ends = append(ends, int64(len(text)))
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		done := rapid.SampledFrom(ends).Draw(t, "done")
		size := rapid.Int64Range(done, int64(len(text))).Draw(t, "size")
		ends = slices.DeleteFunc(ends, func(end int64) bool { return end < done || end > size })
		f := AllowAppends(&workpb.Fragment{Path: path, SizeBytes: size})
		u, err := r.FindUnreadRange(t.Context(), f, done, false)
		if want := (UnreadRange{4, done, ends[len(ends)-1]}); err != nil || u != want {
			t.Fatal(u, err, "want", want)
		}
		f.Section, f.SizeBytes = &workpb.Section{Head: u.FirstRecordOffset, Skipped: u.From - u.FirstRecordOffset}, u.FirstRecordOffset+u.To-u.From
		if f.Extent = f.SizeBytes; rapid.Bool().Draw(t, "numbered") {
			setRecordCount(f, int64(len(ends)-1))
		}
		splits := []*workpb.Split{{Source: f, To: f.Extent}}
		if cut := rapid.Int64Range(0, f.Extent-1).Draw(t, "cut"); cut > 0 {
			splits = []*workpb.Split{{Source: f, To: cut}, {Source: f, From: cut, To: f.Extent}}
		}
		var offsets []int64
		err = r.Each(t.Context(), splits, 20, func(record Record) error {
			if offsets = append(offsets, record.Offset); !strings.HasPrefix(text[record.Offset:], string(record.Prefix)) {
				t.Errorf("%q is not at %d", record.Prefix, record.Offset)
			}
			return nil
		})
		if err != nil || !slices.Equal(offsets, ends[:len(ends)-1]) {
			t.Fatal(offsets, err, "want all but the last of", ends)
		}
	})
}
