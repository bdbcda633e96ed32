package source

import (
	"encoding/csv"
	"fmt"
	"io"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// randomTextFile is a random text file, and the records that were written into it.
type randomTextFile struct {
	source  *pb.Source
	plan    *workpb.Plan
	head    string
	records []string
}

func (s randomTextFile) text() string { return s.head + strings.Join(s.records, "") }

func pick[T any](r *rand.Rand, of ...T) T { return of[r.IntN(len(of))] }

func newRandomTextFile(r *rand.Rand) randomTextFile {
	s := randomTextFile{source: &pb.Source{}, plan: &workpb.Plan{Format: pb.Format_FORMAT_LINES}, head: pick(r, "", "", "\ufeff")}
	n := pick(r, 0, 3, 100, 3000)
	switch r.IntN(8) {
	case 0:
		for i := range n {
			s.records = append(s.records, fmt.Sprintf("%d \"%s\n", i, strings.Repeat("x", r.IntN(20))))
		}
	case 1:
		s.source.RecordStart = `^>`
		for i := range n {
			s.records = append(s.records, fmt.Sprintf(">%d\n%s", i, strings.Repeat("AC>GT\n", r.IntN(5))))
		}
	default:
		s.addCSV(r, n)
	}
	return s
}

// addCSV writes the start of a CSV file and n records, in a random dialect.
func (s *randomTextFile) addCSV(r *rand.Rand, n int) {
	c := &pb.Csv{
		Delimiter: new(pick(r, ",", ",", ";", "||")), Quote: new(pick(r, `"`, `"`, "'")), Escape: new(pick(r, "", "", `\`)),
		Comment: new(pick(r, "", "#")), NewLine: new(pick(r, "\n", "\n", "\r\n", "\r")), Header: new(r.IntN(2) == 0), Strict: new(r.IntN(4) > 0),
	}
	s.plan = &workpb.Plan{Format: pb.Format_FORMAT_CSV, Csv: c}
	quote, end, share := c.GetQuote(), c.GetNewLine(), pick(r, 0, 0.002, 0.3, 1)
	escaped := c.GetEscape() + quote
	if c.GetEscape() == "" {
		escaped += quote
	}
	field := func() string {
		if r.Float64() >= share {
			return fmt.Sprint(r.IntN(1000))
		}
		text := quote
		for range r.IntN(5) {
			text += pick(r, "a", end, end+"#", c.GetDelimiter(), escaped)
		}
		return text + quote
	}
	if r.IntN(3) == 0 {
		c.Skip = new(uint32(2))
		s.head += "a " + quote + "title" + end + strings.Repeat("long ", r.IntN(2000)) + end
	}
	if c.GetHeader() {
		s.head += quote + "a" + end + "b" + quote + c.GetDelimiter() + "c" + end
	}
	for range n {
		if c.GetComment() != "" && r.IntN(20) == 0 {
			s.records = append(s.records, "# 5"+c.GetDelimiter()+quote+end)
		}
		s.records = append(s.records, field()+c.GetDelimiter()+field()+end)
	}
}

// readInRandomSplits cuts a text into splits at random offsets, and reads the splits in random order. It returns the
// text of each split, and the reader that it used.
func (s randomTextFile) readInRandomSplits(t *testing.T, r *rand.Rand, path, text string) ([]string, *Reader) {
	t.Helper()
	s.source.Files = []string{writeFile(t, path, text)}
	fragments, err := List(t.Context(), s.source, Options{})
	if err != nil {
		t.Fatal(err)
	}
	f := fragments[0]
	f.Unit, f.Extent = workpb.Unit_UNIT_BYTES, max(f.GetSizeBytes(), 1)
	cuts := []int{r.IntN(len(s.head) + 1), len(s.head)}
	for range r.IntN(12) {
		cuts = append(cuts, r.IntN(len(text)+1))
	}
	reader := NewReader(s.source, s.plan, Options{RecordStarts: pick(r, nil, &RecordStartCache{})})
	parts := reader.Parts(splitFragmentAt(f, cuts))
	texts := make([]string, len(parts))
	for _, i := range r.Perm(len(parts)) {
		in, start, err := format.OpenPartText(t.Context(), parts[i])
		if err != nil {
			t.Fatal(err)
		}
		read, err := io.ReadAll(in)
		if in.Close(); err != nil || !strings.HasPrefix(text[start:], string(read)) {
			t.Fatalf("split %d is not the text at byte %d: %v", i, start, err)
		}
		texts[i] = string(read)
	}
	return texts, reader
}

// checkSplits checks that the texts of the splits consist of whole records, and together have all records in
// order.
func checkSplits(t *testing.T, texts, records []string) {
	t.Helper()
	for i, text := range texts {
		for text != "" {
			if len(records) == 0 || !strings.HasPrefix(text, records[0]) {
				t.Fatalf("split %d has %.60q, want %.60q", i, text, records[:min(1, len(records))])
			}
			text, records = text[len(records[0]):], records[1:]
		}
	}
	if len(records) > 0 {
		t.Fatalf("%d records are in no split", len(records))
	}
}

func TestSplits_ReturnWrittenRecordsInAnyDialect(t *testing.T) {
	path := filepath.Join(t.TempDir(), "x")
	for seed := range uint64(250) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 1))
			s := newRandomTextFile(r)
			s.source.MaxRecordBytes = pick(r, nil, new(int64(12_000)))
			texts, _ := s.readInRandomSplits(t, r, path, s.text())
			checkSplits(t, texts, s.records)
			if c := s.plan.GetCsv(); len(c.GetDelimiter()) == 1 && c.GetQuote()+c.GetEscape() == `"` && c.GetNewLine() != "\r" {
				checkWithEncodingCSV(t, c, texts, strings.Join(s.records, ""))
			}
		})
	}
}

func checkWithEncodingCSV(t *testing.T, c *pb.Csv, texts []string, whole string) {
	t.Helper()
	parse := func(text string) [][]string {
		in := csv.NewReader(strings.NewReader(text))
		if in.Comma = rune(c.GetDelimiter()[0]); c.GetComment() != "" {
			in.Comment = '#'
		}
		rows, err := in.ReadAll()
		if err != nil {
			t.Fatal(err)
		}
		return rows
	}
	var got [][]string
	for _, text := range texts {
		got = append(got, parse(text)...)
	}
	if !slices.EqualFunc(got, parse(whole), slices.Equal) {
		t.Fatal("encoding/csv finds other rows in the splits than in the whole")
	}
}

// Reading a damaged file in splits gives the same records as reading it in one pass.
func TestSplits_MatchSequentialReadOfCorruptFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "x")
	for seed := range uint64(250) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 2))
			s := newRandomTextFile(r)
			text := []byte(s.text())
			for range min(len(text), 1+r.IntN(20)) {
				text[r.IntN(len(text))] = pick(r, []byte("\"\"'\n\r,;|\\#> x")...)
			}
			texts, reader := s.readInRandomSplits(t, r, path, string(text))
			var records []string
			for at, _ := reader.dialect.ScanHeader(text, true); at < len(text); {
				records = append(records, string(text[at:][:reader.dialect.FirstRecordEnd(text[at:], true)]))
				at += len(records[len(records)-1])
			}
			checkSplits(t, texts, records)
		})
	}
}

// byteCountingFile counts the bytes that are read from a file.
type byteCountingFile struct {
	File
	bytes *int
}

func (c byteCountingFile) ReadAt(p []byte, at int64) (int, error) {
	*c.bytes += len(p)
	return c.File.ReadAt(p, at)
}

// In a CSV file without quotes, finding a record start takes a read of MaxRecordBytes, unless a nearby start is
// known. Neighbouring splits must not each repeat this read.
func TestSplits_ReuseCachedRecordStarts(t *testing.T) {
	const size, step = 4 << 20, 64 << 10
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.csv"), strings.Repeat("123,456\n", size/8)))
	src.MaxRecordBytes = new(int64(1 << 20))
	fragments, s := mustListAndSniff(t, src)
	r, read := NewReader(src, &workpb.Plan{Format: s.Format}, Options{RecordStarts: &RecordStartCache{}}), 0
	for from := int64(size/2 + 3); from < size; from += step {
		file, err := openIfUnchanged(t.Context(), fragments[0], r.options)
		if err != nil {
			t.Fatal(err)
		}
		in := &textSplitReader{ctx: t.Context(), reader: r, fragment: fragments[0], file: byteCountingFile{file, &read}, endOffset: min(from+step, size)}
		if err := in.seekToRecord(from); err != nil {
			t.Fatal(err)
		}
		if _, err := io.Copy(io.Discard, in); err != nil {
			t.Fatal(err)
		}
		in.Close()
	}
	if limit := size/2 + 1<<20 + size/8; read > limit {
		t.Errorf("read %d bytes, want at most %d", read, limit)
	}
}
