package source

import (
	"bytes"
	"context"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// cutSplits divides the splits of a batch at the given position, as the ledger does.
func cutSplits(splits []*workpb.Split, at int64) (before, behind []*workpb.Split) {
	for _, s := range splits {
		size := s.To - s.From
		if at > 0 {
			before = append(before, &workpb.Split{From: s.From, To: min(s.To, s.From+at), Source: s.Source})
		}
		if at < size {
			behind = append(behind, &workpb.Split{From: max(s.From, s.From+at), To: s.To, Source: s.Source})
		}
		at -= size
	}
	return before, behind
}

// listRecords returns the records of a batch, each with its file and offset.
func listRecords(t fataler, r *Reader, splits []*workpb.Split) (list []string) {
	err := r.Each(context.Background(), splits, 1<<20, func(record Record) error {
		list = append(list, fmt.Sprintf("%s@%d %q", filepath.Base(record.File), record.Offset, record.Prefix))
		return nil
	})
	if err != nil {
		t.Fatalf("%v", err)
	}
	return list
}

// Random files are cut repeatedly at the positions that Bisect returns. Each record must end up in exactly one
// part.
func TestBisect_KeepsEachRecordExactlyOnce(t *testing.T) {
	dir := t.TempDir()
	rapid.Check(t, func(r *rapid.T) {
		header, end := rapid.Bool().Draw(r, "header"), rapid.SampledFrom([]string{"", ".gz", ".zst"}).Draw(r, "compression")
		var paths []string
		for i := range rapid.IntRange(1, 3).Draw(r, "files") {
			text := rapid.SampledFrom([]string{"", "\ufeff"}).Draw(r, "mark") + "a,a\n" + drawQuotedText(r)
			if end != "" {
				text = string(compressorByExtension[end](text))
			}
			paths = append(paths, writeFile(t, filepath.Join(dir, fmt.Sprint(i, ".csv", end)), text))
		}
		src := fileSource(paths...)
		src.Csv = &pb.Csv{Header: &header, Delimiter: new(",")}
		fragments, s, err := listAndSniff(t, src)
		if err != nil {
			r.Fatalf("%v", err)
		}
		reader, all := newTestReader(src, s), wholeFileSplits(fragments)
		want := listRecords(r, reader, all)
		if got := bisectAndListRecords(r, reader, all); !slices.Equal(got, want) {
			r.Fatalf("got %q\nwant %q", got, want)
		}
	})
}

// bisectAndListRecords cuts a batch until nothing is left to cut, and returns the records of all
// parts.
func bisectAndListRecords(r *rapid.T, reader *Reader, splits []*workpb.Split) []string {
	records := listRecords(r, reader, splits)
	var bad *pb.BadRecord
	if len(records) > 0 && rapid.Bool().Draw(r, "named") {
		k := rapid.IntRange(0, len(records)-1).Draw(r, "bad")
		bad = parseBadRecord(splits, records[k])
	}
	cuts, err := reader.Bisect(context.Background(), splits, bad)
	if err != nil {
		r.Fatalf("%v", err)
	}
	if len(cuts) == 0 {
		if len(records) > 1 && !isSinglePosition(splits) {
			r.Fatalf("%d records are not cut: %q", len(records), records)
		}
		return records
	}
	var all []string
	for i, at := range cuts {
		if i > 0 {
			at -= cuts[i-1]
		}
		before, behind := cutSplits(splits, at)
		if got := listRecords(r, reader, before); len(got) == 0 {
			r.Fatalf("nothing lies before %d", cuts[i])
		}
		all, splits = append(all, bisectAndListRecords(r, reader, before)...), behind
	}
	return append(all, bisectAndListRecords(r, reader, splits)...)
}

// isSinglePosition reports whether a batch consists only of a file's last position. If positions are record numbers,
// that position covers all remaining records.
func isSinglePosition(splits []*workpb.Split) bool {
	n := int64(0)
	for _, s := range splits {
		n += s.To - s.From
	}
	return n == 1
}

func parseBadRecord(splits []*workpb.Split, record string) *pb.BadRecord {
	name, rest, _ := strings.Cut(record, "@")
	bad := &pb.BadRecord{}
	fmt.Sscan(rest, &bad.Offset)
	for _, s := range splits {
		if filepath.Base(s.GetSource().GetPath()) == name {
			bad.File = s.GetSource().GetPath()
		}
	}
	return bad
}

// For every kind of input, bisection finds one bad record among n in about log2(n) cuts.
func TestBisect_FindsBadRecordInLogSteps(t *testing.T) {
	dir, random := t.TempDir(), rand.New(rand.NewPCG(1, 2))
	for _, n := range []int{1, 2, 3, 100, 1000, 8191, 20001} {
		text := distinctLines(n)
		half := strings.Index(text, "\n") + 1
		for name, src := range map[string]*pb.Source{
			"text":       fileSource(writeFile(t, filepath.Join(dir, "a.txt"), text)),
			"compressed": fileSource(writeFile(t, filepath.Join(dir, "a.txt.gz"), string(compressorByExtension[".gz"](text)))),
			"two files":  fileSource(writeFile(t, filepath.Join(dir, "1.txt"), text[:half]), writeFile(t, filepath.Join(dir, "2.txt"), text[half:])),
			"range":      {Range: &pb.IntegerRange{From: 5, To: int64(n) + 5}},
			"parquet":    fileSource(writeFile(t, filepath.Join(dir, "a.parquet"), parquetWithRows(t, n))),
			"stream":     fileSource(writeFile(t, filepath.Join(dir, "a.arrows"), arrowStreamWithRows(t, n))),
		} {
			fragments, s, err := listAndSniff(t, src)
			if err != nil {
				t.Fatal(err)
			}
			checkBisectFindsRecord(t, fmt.Sprint(name, " of ", n), newTestReader(src, s), wholeFileSplits(fragments), n, random.IntN(n))
		}
	}
}

// checkBisectFindsRecord halves a batch repeatedly, always continuing with the half that contains the bad record, until
// no further cut is possible.
func checkBisectFindsRecord(t *testing.T, name string, r *Reader, splits []*workpb.Split, n, bad int) {
	t.Helper()
	want := listRecords(t, r, splits)
	if len(want) != n {
		t.Fatalf("%s: there are %d", name, len(want))
	}
	steps, first := 0, 0
	for {
		cuts, err := r.Bisect(t.Context(), splits, nil)
		if err != nil {
			t.Fatal(err)
		}
		if len(cuts) == 0 {
			break
		}
		steps++
		before, behind := cutSplits(splits, cuts[0])
		if k := len(listRecords(t, r, before)); bad < first+k {
			splits = before
		} else {
			splits, first = behind, first+k
		}
	}
	if got := listRecords(t, r, splits); len(got) != 1 || got[0] != want[bad] {
		t.Errorf("%s: found %.200q, want %s", name, got, want[bad])
	}
	if most := bits.Len(uint(n - 1)); steps > most {
		t.Errorf("%s: it took %d steps, and %d are enough", name, steps, most)
	}
}

// If the failure names the bad record, Bisect isolates it at once.
func TestBisect_IsolatesKnownBadRecordAtOnce(t *testing.T) {
	dir := t.TempDir()
	a, b := writeFile(t, filepath.Join(dir, "a.txt"), "1\n22\n333\n"), writeFile(t, filepath.Join(dir, "b.txt.gz"), string(compressorByExtension[".gz"]("1\n22\n333\n")))
	fragments, s := mustListAndSniff(t, fileSource(a, b))
	r, splits := newTestReader(fileSource(a, b), s), wholeFileSplits(fragments)
	for _, c := range []struct {
		file   string
		offset int64
		want   []int64
	}{
		{a, 0, []int64{2}}, {a, 2, []int64{2, 5}}, {a, 3, []int64{2, 5}}, {a, 5, []int64{5, 9}},
		{b, 0, []int64{9, 10}}, {b, 2, []int64{10, 11}}, {b, 5, []int64{11}},
		{b, 9, []int64{9}}, {"elsewhere", 2, []int64{9}}, {a, -1, []int64{9}},
	} {
		got, err := r.Bisect(t.Context(), splits, &pb.BadRecord{File: c.file, Offset: c.offset})
		if err != nil || !slices.Equal(got, c.want) {
			t.Errorf("%s at %d: cut at %v, %v; want %v", c.file, c.offset, got, err, c.want)
		}
	}
}

// A file is never cut if its record boundaries are unknown, or if the job processes whole files.
func TestBisect_NeverCutsSingleRecordFiles(t *testing.T) {
	dir := t.TempDir()
	a, b := writeFile(t, filepath.Join(dir, "a.json"), "[{\"a\":1},\n{\"a\":2}]"), writeFile(t, filepath.Join(dir, "b.json"), "[]")
	fragments, _ := mustListAndSniff(t, fileSource(a, b))
	for name, r := range map[string]*Reader{
		"documents": NewReader(fileSource(a, b), &workpb.Plan{Format: pb.Format_FORMAT_JSON, Documents: true}, Options{}),
		"by file":   NewReader(fileSource(a, b), &workpb.Plan{Format: pb.Format_FORMAT_LINES}, Options{}).WithOneRecordPerFile(),
	} {
		cuts, err := r.Bisect(t.Context(), wholeFileSplits(fragments), nil)
		if err != nil || !slices.Equal(cuts, []int64{18}) {
			t.Errorf("%s: cut at %v, %v", name, cuts, err)
		}
		if got := listRecords(t, r, wholeFileSplits(fragments)); len(got) != 2 || got[1] != `b.json@0 "[]"` {
			t.Errorf("%s: the records are %q", name, got)
		}
	}
}

// distinctLines returns n different lines.
func distinctLines(n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, "%x\n", uint64(i+1)*0x9e3779b97f4a7c15)
	}
	return b.String()
}

// numberBatches returns record batches with the numbers up to n.
func numberBatches(n int) []arrow.RecordBatch {
	schema := arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64}}, nil)
	b := array.NewRecordBuilder(memory.DefaultAllocator, schema)
	var batches []arrow.RecordBatch
	for i := range n {
		b.Field(0).(*array.Int64Builder).Append(int64(i))
		if i%1000 == 999 || i == n-1 {
			batches = append(batches, b.NewRecordBatch())
		}
	}
	return batches
}

func arrowStreamWithRows(t *testing.T, n int) string {
	var out bytes.Buffer
	batches := numberBatches(n)
	w := ipc.NewWriter(&out, ipc.WithSchema(batches[0].Schema()))
	for _, b := range batches {
		if err := w.Write(b); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

func parquetWithRows(t *testing.T, n int) string {
	var out bytes.Buffer
	batches := numberBatches(n)
	w, err := pqarrow.NewFileWriter(batches[0].Schema(), &out, parquet.NewWriterProperties(), pqarrow.DefaultWriterProps())
	if err != nil {
		t.Fatal(err)
	}
	for _, b := range batches {
		if err := w.Write(b); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.String()
}

// drawQuotedText draws random CSV text with many quotes, newlines and delimiters.
func drawQuotedText(r *rapid.T) string {
	return rapid.StringMatching(`((a|"|"|,|\n| |"x\ny"|,"|"\n|\r\n){0,60}\n?)`).Draw(r, "text")
}
