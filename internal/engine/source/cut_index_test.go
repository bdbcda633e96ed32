package source

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// referenceRecordStarts is a simple reference parser that scans CSV text byte by byte. It returns the offsets at which
// records start, and whether any newline lies inside quotes. The only escape that it knows is a doubled quote.
func referenceRecordStarts(text string, delimiter byte) (starts []int64, inside bool) {
	quoted, fieldStart, closed, space := false, true, false, true
	for i := 0; i < len(text); i++ {
		b := text[i]
		switch {
		case quoted && b == '"':
			quoted, closed = false, true
		case quoted:
			inside = inside || b == '\n'
		case b == '\n':
			starts = append(starts, int64(i)+1)
			fieldStart, closed, space = true, false, true
		case b == delimiter:
			fieldStart, closed, space = true, false, true
		case b == '"' && (fieldStart || closed):
			quoted, fieldStart, closed = true, false, false
		case b == ' ' && fieldStart && space:
			space = false // allow at most one space before a field's opening quote
		default:
			fieldStart = false
		}
	}
	return starts, inside
}

// writeRandomCSV writes a CSV file that is several chunks long.
func writeRandomCSV(t *testing.T, seed uint64, quoted bool, size int) (path, text string) {
	rnd := rand.New(rand.NewPCG(seed, 7))
	var b strings.Builder
	b.WriteString("id,text\n")
	for i := 0; b.Len() < size; i++ {
		switch {
		case quoted && rnd.IntN(3) == 0:
			end := []string{"", "e"}[seed%2] // the suffix shows where the record ends
			fmt.Fprintf(&b, "%d,\"%s\n\"\"%s\"\n", i, strings.Repeat("q,", rnd.IntN(200)), strings.Repeat("\n", rnd.IntN(3))+end)
		case rnd.IntN(5) == 0:
			fmt.Fprintf(&b, "%d,5\" pipe\n", i)
		default:
			fmt.Fprintf(&b, "%d,%s\n", i, strings.Repeat("y", rnd.IntN(100)))
		}
	}
	return writeFile(t, filepath.Join(t.TempDir(), "x.csv"), b.String()), b.String()
}

func TestCutEveryNRecords_CutsAtRecordStarts(t *testing.T) {
	for _, every := range []int64{1, 3, 10, 1000, 1 << 40} {
		path, text := writeRandomCSV(t, 3, true, 200_000)
		src := csvSourceWithHeader(path)
		fragments, s := mustListAndSniff(t, src)
		if err := newTestReader(src, s).CutEveryNRecords(t.Context(), fragments, every); err != nil {
			t.Fatal(err)
		}
		starts, _ := referenceRecordStarts(text, ',')
		starts = starts[:len(starts)-1] // drop the last offset, which is the end of the text
		var want []int64
		for i := every; i < int64(len(starts)); i += every {
			want = append(want, starts[i])
		}
		f := fragments[0]
		if !slices.Equal(f.Cuts, want) || f.Whole != (len(want) == 0) {
			t.Errorf("every %d: %d cuts, want %d", every, len(f.Cuts), len(want))
		}
	}
}

// A file that can't be cut stays whole, even if the job asks for very small batches.
func TestCutEveryNRecords_SkipsUnsplittableFiles(t *testing.T) {
	for name, src := range map[string]*pb.Source{
		"a.txt.gz": {}, "a.txt": {Encoding: "latin-1"}, "a.json": {}, "a.arrows": {},
	} {
		text := map[string]string{
			"a.txt.gz": string(compressorByExtension[".gz"]("a\nb\n")), "a.txt": "a\nb\n", "a.json": "[\n1\n]\n", "a.arrows": arrowFileOfNumbers(t, true, 2, 2),
		}[name]
		src.Files = []string{writeFile(t, filepath.Join(t.TempDir(), name), text)}
		fragments, s := mustListAndSniff(t, src)
		if err := newTestReader(src, s).CutEveryNRecords(t.Context(), fragments, 1); err != nil {
			t.Fatal(err)
		}
		if f := fragments[0]; !f.Whole || len(f.Cuts) > 0 {
			t.Errorf("%s: whole %v, cuts %v", name, f.Whole, f.Cuts)
		}
	}
}

func TestCutEveryNRecords_CutsRowsAtBatchEnds(t *testing.T) {
	f := &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: 10}
	arrow := &workpb.Fragment{Unit: workpb.Unit_UNIT_ROWS, Extent: 20, Cuts: []int64{2, 4, 9, 11, 18}}
	if err := NewReader(nil, nil, Options{}).CutEveryNRecords(t.Context(), []*workpb.Fragment{f, arrow}, 4); err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(f.Cuts, []int64{4, 8}) || !slices.Equal(arrow.Cuts, []int64{4, 9, 18}) {
		t.Errorf("got %v, %v", f.Cuts, arrow.Cuts)
	}
}

func TestCutEveryNRecords_FailsOnChangedFile(t *testing.T) {
	path, _ := writeRandomCSV(t, 1, true, 50_000)
	fragments, s := mustListAndSniff(t, fileSource(path))
	if err := os.Truncate(path, 1000); err != nil {
		t.Fatal(err)
	}
	err := newTestReader(fileSource(path), s).CutEveryNRecords(t.Context(), fragments, 1)
	if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING {
		t.Fatalf("got %v", err)
	}
}
