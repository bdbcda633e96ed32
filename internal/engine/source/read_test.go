package source

import (
	"bytes"
	"compress/gzip"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"pgregory.net/rapid"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// TestSplits_ReadEachRecordExactlyOnce cuts texts at arbitrary bytes. The parts' texts, concatenated, must equal the
// file's records, and no part may begin inside a record.
func TestSplits_ReadEachRecordExactlyOnce(t *testing.T) {
	dir := t.TempDir()
	rapid.Check(t, func(r *rapid.T) {
		text := rapid.StringMatching(`(\xEF\xBB\xBF)?([a-c"\r]{0,6}\n?){0,12}`).Draw(r, "text")
		if rapid.Bool().Draw(r, "mark") {
			text = "\ufeff" + text
		}
		header := rapid.Bool().Draw(r, "header")
		checkRecordsReadOnce(t, r, dir, text, header, rapid.SliceOf(rapid.IntRange(0, len(text)+1)).Draw(r, "cuts"))
	})
}

type fataler interface {
	Fatalf(format string, args ...any)
}

func checkRecordsReadOnce(t testing.TB, r fataler, dir, text string, header bool, cuts []int) {
	src := fileSource(writeFile(t, filepath.Join(dir, "x.csv"), text))
	src.Csv = &pb.Csv{Header: &header, Delimiter: new(","), Quote: new("")}
	fragments, s, err := listAndSniff(t, src)
	if err != nil {
		r.Fatalf("%v", err)
	}
	got := ""
	for _, p := range newTestReader(src, s).Parts(splitFragmentAt(fragments[0], cuts)) {
		piece, err := readPart(t, p)
		if err != nil {
			r.Fatalf("%v", err)
		}
		if piece != "" && got != "" && !strings.HasSuffix(got, "\n") {
			r.Fatalf("a part begins inside a record: %q then %q", got, piece)
		}
		got += piece
	}
	if want := stripBOMAndHeader(text, header); got != want {
		r.Fatalf("text %q header %v cuts %v: got %q, want %q", text, header, cuts, got, want)
	}
}

// stripBOMAndHeader returns a text without its byte order mark and its header. The header is the first line that is not
// empty.
func stripBOMAndHeader(text string, header bool) string {
	text = strings.TrimPrefix(text, "\ufeff")
	for line := ""; header && text != "" && strings.Trim(line, "\r") == ""; {
		line, text, _ = strings.Cut(text, "\n")
	}
	return text
}

// splitFragmentAt cuts a fragment into splits at the given positions.
func splitFragmentAt(f *workpb.Fragment, cuts []int) []*workpb.Split {
	at := []int64{0, f.Extent}
	for _, c := range cuts {
		if c > 0 && int64(c) < f.Extent {
			at = append(at, int64(c))
		}
	}
	slices.Sort(at)
	at = slices.Compact(at)
	var splits []*workpb.Split
	for i := range len(at) - 1 {
		splits = append(splits, &workpb.Split{From: at[i], To: at[i+1], Source: f})
	}
	return splits
}

func FuzzSplits(f *testing.F) {
	f.Add("a\nb\r\n\nc", true, uint8(3), uint8(1))
	f.Add("\ufeffa,b\n1,2", false, uint8(2), uint8(7))
	dir := f.TempDir()
	f.Fuzz(func(t *testing.T, text string, header bool, a, b uint8) {
		if findWideMark([]byte(text)) != nil || strings.HasPrefix(strings.TrimPrefix(text, "\ufeff"), "\ufeff") ||
			detectBinaryFormat([]byte(text)) != 0 || startsWithJSONObjectLine([]byte(text)) || detectCompression([]byte(text)) != pb.Compression_COMPRESSION_NONE {
			t.Skip()
		}
		checkRecordsReadOnce(t, t, dir, text, header, []int{int(a), int(b)})
	})
}

func TestSplits_ReadRecordLongerThanSplit(t *testing.T) {
	long := strings.Repeat("x", 300_000)
	text := "a\n" + long + "\nb\n"
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.txt"), text))
	fragments, s := mustListAndSniff(t, src)
	var cuts []int
	for c := 0; c < len(text); c += 1000 {
		cuts = append(cuts, c)
	}
	got := ""
	for _, p := range newTestReader(src, s).Parts(splitFragmentAt(fragments[0], cuts)) {
		piece, err := readPart(t, p)
		if err != nil {
			t.Fatal(err)
		}
		got += piece
	}
	if got != text {
		t.Fatalf("got %d bytes, want %d", len(got), len(text))
	}
}

func TestRead_RejectsRecordOverLimit(t *testing.T) {
	text := "a\n" + strings.Repeat("x", 300_000) + "\nb\n"
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.txt"), text))
	src.MaxRecordBytes = new(int64(1000))
	fragments, s := mustListAndSniff(t, src)
	var err error
	r := newTestReader(src, s)
	for _, err = range format.ReadTextBlocks(t.Context(), r.Parts(splitFragmentAt(fragments[0], []int{100}))[0], r.dialect, func() []byte { return nil }) {
	}
	if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(err.Error(), "x.txt: the record at byte 2 is longer than 1000 bytes") {
		t.Fatalf("got %v", err)
	}
}

func TestRead_FailsIfFileChangedAfterPlanning(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "x.txt")
	writeFile(t, path, "one\ntwo\n")
	src := fileSource(path)
	fragments, s := mustListAndSniff(t, src)
	read := func() error {
		_, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0])
		return err
	}
	if err := read(); err != nil {
		t.Fatal(err)
	}
	check := func(what string) {
		t.Helper()
		if err := read(); failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING || !strings.Contains(err.Error(), path) {
			t.Errorf("%s: got %v", what, err)
		}
	}
	writeFile(t, path, "one\ntwo\nthree\n")
	check("longer")
	writeFile(t, path, "one\n")
	check("shorter")
	writeFile(t, path, "two\none\n")
	later := time.Unix(0, fragments[0].ModifiedUnixNanos).Add(time.Second)
	if err := os.Chtimes(path, later, later); err != nil {
		t.Fatal(err)
	}
	check("another time")
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	check("removed")
}

// TestRead_FailsIfFileChangesDuringRead changes a file between a reader's first and last read.
func TestRead_FailsIfFileChangesDuringRead(t *testing.T) {
	path := writeFile(t, filepath.Join(t.TempDir(), "x.txt"), strings.Repeat("line\n", 100_000))
	src := fileSource(path)
	fragments, s := mustListAndSniff(t, src)
	in, err := newTestReader(src, s).Parts(wholeFileSplits(fragments))[0].OpenText(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	if _, err := in.Read(make([]byte, 10)); err != nil {
		t.Fatal(err)
	}
	later := time.Now().Add(time.Hour)
	if err := os.Chtimes(path, later, later); err != nil {
		t.Fatal(err)
	}
	buf := make([]byte, 1<<20)
	for err == nil {
		_, err = in.Read(buf)
	}
	if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING {
		t.Fatalf("got %v", err)
	}
}

// compressorByExtension maps a file extension to a function that compresses text.
var compressorByExtension = map[string]func(string) []byte{
	".gz": func(text string) []byte {
		var b bytes.Buffer
		for _, half := range []string{text[:len(text)/2], text[len(text)/2:]} { // write two concatenated gzip streams
			w := gzip.NewWriter(&b)
			w.Write([]byte(half))
			w.Close()
		}
		return b.Bytes()
	},
	".zst": func(text string) []byte {
		var b bytes.Buffer
		w, _ := zstd.NewWriter(&b)
		w.Write([]byte(text))
		w.Close()
		return b.Bytes()
	},
}

func randomCSVLines(lines int) string {
	var b strings.Builder
	rnd := rand.New(rand.NewPCG(1, 2))
	for range lines {
		fmt.Fprintf(&b, "%d,%d\n", rnd.Int64(), rnd.Int64())
	}
	return b.String()
}

func TestCompression_IsDetectedByNameOrContent(t *testing.T) {
	text := "\ufeffa,b\n" + randomCSVLines(5000)
	for ending, compress := range compressorByExtension {
		dir := t.TempDir()
		data := compress(text)
		for _, name := range []string{"named.csv" + ending, "x.csv"} { // detect the compression by name, and by content
			src := csvSourceWithHeader(writeFile(t, filepath.Join(dir, name), string(data)))
			fragments, s := mustListAndSniff(t, src)
			if !fragments[0].Whole || s.Format != pb.Format_FORMAT_CSV {
				t.Errorf("%s: %v %v", name, fragments[0], s)
			}
			got, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0])
			if err != nil || got != stripBOMAndHeader(text, true) {
				t.Errorf("%s: %d bytes, %v", name, len(got), err)
			}
		}
	}
}

// twoBzip2StreamsHex is two concatenated bzip2 streams, of "a,b\n1,2\n" and "3,4\n".
const twoBzip2StreamsHex = "425a6839314159265359bf87407f00000359000010000430003000200030c00869b28823278bb9229c28485fc3a0" +
	"3f80425a68393141592653592d9fe7360000015800001000040c002000219a68334d173c5dc914e14240b67f9cd8"

func TestCompression_ReadsConcatenatedBzip2(t *testing.T) {
	data, err := hex.DecodeString(twoBzip2StreamsHex)
	if err != nil {
		t.Fatal(err)
	}
	src := csvSourceWithHeader(writeFile(t, filepath.Join(t.TempDir(), "x.csv.bz2"), string(data)))
	fragments, s := mustListAndSniff(t, src)
	if got, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0]); got != "1,2\n3,4\n" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
	src = fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.csv.bz2"), string(data[:len(data)-9])))
	fragments, s, err = listAndSniff(t, src)
	if err == nil {
		_, err = readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0])
	}
	if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		t.Errorf("got %v", err)
	}
}

func TestCompression_ReportsCorruptData(t *testing.T) {
	text := randomCSVLines(20_000)
	for ending, compress := range compressorByExtension {
		data := compress(text)
		damaged := slices.Clone(data)
		for i := range 50 {
			damaged[len(data)*3/4+i] ^= 0x55
		}
		for what, content := range map[string][]byte{"cut off": data[:len(data)*3/4], "damaged": damaged} {
			path := writeFile(t, filepath.Join(t.TempDir(), "x.csv"+ending), string(content))
			src := fileSource(path)
			fragments, s := mustListAndSniff(t, src)
			_, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0])
			if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), "bytes of content") {
				t.Errorf("%s %s: got %v", what, ending, err)
			}
		}
	}
}

func TestRead_SplitsInlineRecordsAndRanges(t *testing.T) {
	src := &pb.Source{Range: &pb.IntegerRange{From: -2, To: 3}}
	fragments, s := mustListAndSniff(t, src)
	got := ""
	for _, p := range newTestReader(src, s).Parts(splitFragmentAt(fragments[0], []int{1, 4})) {
		piece, err := readPart(t, p)
		if err != nil {
			t.Fatal(err)
		}
		got += piece + "|"
	}
	if got != "-2\n|-1\n0\n1\n|2\n|" {
		t.Errorf("got %q", got)
	}
	src = &pb.Source{Records: []string{"a", "", "b,c"}}
	fragments, s = mustListAndSniff(t, src)
	if got, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0]); got != "a\n\nb,c\n" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
	src = &pb.Source{Records: []string{"# by x", "a,b", "1,2", "3,4"}, Format: pb.Format_FORMAT_CSV, Csv: &pb.Csv{Header: new(true), Comment: new("#")}}
	fragments, s = mustListAndSniff(t, src)
	got = ""
	for _, p := range newTestReader(src, s).Parts(splitFragmentAt(fragments[0], []int{1, 3})) {
		piece, err := readPart(t, p)
		if err != nil {
			t.Fatal(err)
		}
		got += piece + "|"
	}
	if got != "|1,2\n|3,4\n|" {
		t.Errorf("got %q", got)
	}
	src = &pb.Source{Range: &pb.IntegerRange{From: 7, To: 7}}
	fragments, s = mustListAndSniff(t, src)
	if got, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0]); got != "" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
}

// Part.OpenText omits the text before the first record, such as a header, and Part.OpenTextWithHeader includes it.
// Part.IsPlainLocalFile is set only if the file stores the text as it is, for example without compression.
func TestRead_IncludesHeaderOnlyOnRequest(t *testing.T) {
	for name, c := range map[string]struct {
		text, encoding string
		plain          bool
	}{
		"a.csv": {"\ufeffa,é\n1,2\n", "", true}, "a.csv.gz": {string(compressorByExtension[".gz"]("a,é\n1,2\n")), "", false},
		"b.csv": {"a,\xe9\n1,2\n", "latin-1", false},
	} {
		src := csvSourceWithHeader(writeFile(t, filepath.Join(t.TempDir(), name), c.text))
		src.Encoding = c.encoding
		fragments, s := mustListAndSniff(t, src)
		p := newTestReader(src, s).Parts(wholeFileSplits(fragments))[0]
		rest, err := readPart(t, p)
		if err != nil || rest != "1,2\n" || p.IsPlainLocalFile != c.plain {
			t.Errorf("%s: got %q, plain %v, %v", name, rest, p.IsPlainLocalFile, err)
		}
		p.OpenText = p.OpenTextWithHeader
		if all, err := readPart(t, p); err != nil || strings.TrimPrefix(all, "\ufeff") != "a,é\n1,2\n" || c.plain && all != c.text {
			t.Errorf("%s: all is %q, %v", name, all, err)
		}
	}
}

// The reader skips a fixed number of preamble lines, and then any comment lines before the header.
func TestRead_SkipsPreambleCommentsAndHeader(t *testing.T) {
	text := "# \"by x\njunk, \"\n# more\n\"a\nb\",c\n1,2\n# last\n"
	for name, content := range map[string]string{"a.csv": text, "a.csv.gz": string(compressorByExtension[".gz"](text))} {
		src := csvSourceWithHeader(writeFile(t, filepath.Join(t.TempDir(), name), content))
		src.Csv.Skip, src.Csv.Comment = new(uint32(2)), new("#")
		fragments, s := mustListAndSniff(t, src)
		if got, err := readPart(t, newTestReader(src, s).Parts(wholeFileSplits(fragments))[0]); err != nil || got != "1,2\n# last\n" {
			t.Errorf("%s: got %q, %v", name, got, err)
		}
	}
}

// If a file's header differs from the plan's columns, its part keeps the file's own column names. As in DuckDB, é
// and É are different columns.
func TestRead_KeepsPerFileColumnNames(t *testing.T) {
	names := []string{"é", "ID", "É"}
	plan := &workpb.Plan{
		Format: pb.Format_FORMAT_CSV, Columns: []*workpb.Column{{Name: "id"}, {Name: "É"}, {Name: "é"}},
		Headers: []*workpb.Header{{Names: names}},
	}
	parts := NewReader(&pb.Source{}, plan, Options{}).Parts(wholeFileSplits([]*workpb.Fragment{{Extent: 1}, {Extent: 1, Header: 1}}))
	if parts[0].CSVHeaderNames != nil || !slices.Equal(parts[1].CSVHeaderNames, names) {
		t.Errorf("got %q and %q", parts[0].CSVHeaderNames, parts[1].CSVHeaderNames)
	}
}
