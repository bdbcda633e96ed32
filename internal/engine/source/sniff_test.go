package source

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/corpus"
)

// writeAndSniff writes files and sniffs them; it returns the format and the columns.
func writeAndSniff(t *testing.T, src *pb.Source, contents ...string) (string, error) {
	t.Helper()
	dir := t.TempDir()
	for i := 0; i < len(contents); i += 2 {
		src.Files = append(src.Files, writeFile(t, filepath.Join(dir, contents[i]), contents[i+1]))
	}
	_, s, err := listAndSniff(t, src)
	if err != nil {
		return "", err
	}
	var names []string
	for _, c := range s.Columns {
		names = append(names, c.Name)
	}
	return strings.TrimSpace(formats.Lookup(s.Format).DisplayName + " " + strings.Join(names, ",")), nil
}

func TestSniff_DetectsOnlyJSONObjectsInInlineRecords(t *testing.T) {
	const object = `{"a":1}`
	records := func(records ...string) *pb.Source { return &pb.Source{Records: records} }
	for want, sources := range map[pb.Format][]*pb.Source{
		pb.Format_FORMAT_JSON: {records(object), records(object, `{"b":[2]}`), records(" {} ", object+"\r"), records("", object, " \r", "")},
		pb.Format_FORMAT_LINES: {
			records("Smith,John", "Doe,Jane"), records("1", "2"), records("[1]", "[2]"), records(`"a"`), records("{a,b}.txt"),
			records(object, "text"), records("", " "), records(object, `{"a":`), records(object + object),
			{Records: []string{object}, Format: pb.Format_FORMAT_LINES},
			{Lists: []*pb.ValueList{{Values: []string{object}}}},
			{Range: &pb.IntegerRange{To: 3}},
		},
	} {
		for _, src := range sources {
			if _, got, err := listAndSniff(t, src); err != nil || got.Format != want || got.HasJSONDocuments {
				t.Errorf("%v: got %+v, %v, want %v with one record per line", src, got, err, want)
			}
		}
	}
}

func TestSniff_DetectsFormatByNameAndContent(t *testing.T) {
	const lines = "text lines line,filename,offset"
	for _, c := range []struct {
		want     string
		contents []string
	}{
		{"CSV", []string{"a.csv", "id,name\n1,x\n", "b.TSV", "a\tb\n", "c.psv", "{}\n"}},
		{"CSV", []string{"a.log", "", "b.csv", "a,b\n"}}, // an empty file doesn't affect the format
		{"CSV", []string{"a.csv", ""}},
		{"JSON", []string{"a.jsonl", "{\"a\":1}\n", "b.ndjson", ""}},
		{"JSON", []string{"a.unknown", "\ufeff{\"a\":1}\n{}"}},
		{lines, []string{"a.unknown", "{not json}\n"}},
		{lines, []string{"a.log", "{\"a\":1}\n"}},
		{lines, []string{"noname", ""}},
		{"Arrow n", []string{"a.csv", arrowFileOfNumbers(t, true, 1)}}, // the file's content overrides its extension
	} {
		if got, err := writeAndSniff(t, &pb.Source{}, c.contents...); got != c.want || err != nil {
			t.Errorf("%.40q:\n got %q, %v\nwant %q", c.contents, got, err, c.want)
		}
	}
}

func TestSniff_HonorsUserSpecifiedFormat(t *testing.T) {
	if got, err := writeAndSniff(t, &pb.Source{Format: pb.Format_FORMAT_CSV}, "x.log", "a:b\n", "y.json", "{}"); got != "CSV" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
	src := &pb.Source{Format: pb.Format_FORMAT_LINES, Compression: pb.Compression_COMPRESSION_NONE}
	if got, err := writeAndSniff(t, src, "x.csv.gz", "a,b\n"); got != "text lines line,filename,offset" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestSniff_IdentifiesUnsupportedFormats(t *testing.T) {
	dir, gz := t.TempDir(), func(text string) string { return string(compressorByExtension[".gz"](text)) }
	for start, want := range map[string]string{
		"PK\x03\x04\x14\x00a.csv":                 "ZIP",
		"PK\x03\x04\x14\x00[Content_Types].xml":   "Excel",
		"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1":        "Excel",
		strings.Repeat("\x00", 257) + "ustar\x00": "tar",
		"ORC\x0a\x06\x12\x04":                     "ORC",
		"SQLite format 3\x00":                     "SQLite",
		"WARC/1.0\r\nWARC-Type: warcinfo\r\n":     "WARC",
		"\x01\x02\x03\x04\x05\x06\x07\x08DUCK@":   "DuckDB",
		"\x5d\x00\x00\x80\x00":                    "xz -dc ",
		"\x89HDF\r\n\x1a\n":                       "HDF5",
		"\x80\x04\x95":                            "pickle",
		"%PDF-1.4\n":                              "PDF",
		"\xff\xd8\xff\xe0":                        "JPEG",
		"ORCID,name\n1,a\n":                       "",
		"PAR1,PAR2\n1,2\n":                        "",
		"the big DUCK\n":                          "",
		strings.Repeat(" ", 256) + "mustard\n":    "",
		"\x00\x00\x00a log after a crash\n":       "",
	} {
		for _, text := range []string{start, gz(start)} {
			for _, encoding := range []string{"", "latin-1"} {
				_, s := mustListAndSniff(t, &pb.Source{Files: []string{writeFile(t, filepath.Join(dir, "a"), text)}, Encoding: encoding})
				if (s.UnparsableErr != nil) != (want != "") || want != "" && !strings.Contains(s.UnparsableErr.Error(), want) {
					t.Errorf("%.20q in %q: got %v, want %q", text, encoding, s.UnparsableErr, want)
				}
			}
		}
	}
	for text, want := range map[string]string{gz(gz("a\n")): "compressed by gzip", "\xc3\x00\xfe\x01 unknown": "binary data", arrowFileOfNumbers(t, true, 1): "is Arrow"} {
		src := fileSource(writeFile(t, filepath.Join(dir, "a"), text))
		if want == "is Arrow" {
			src.Format = pb.Format_FORMAT_CSV
		}
		if _, s := mustListAndSniff(t, src); s.UnparsableErr == nil || !strings.Contains(s.UnparsableErr.Error(), want) {
			t.Errorf("got %v, want %q", s.UnparsableErr, want)
		}
	}
	if _, err := writeAndSniff(t, &pb.Source{}, "a.csv", "a\n", "b.orc", "ORC\x01"); err == nil || !strings.Contains(err.Error(), "b.orc: is an ORC file") {
		t.Errorf("beside a CSV file: %v", err)
	}
}

func TestSniff_GuessesFormatWithoutKnownExtension(t *testing.T) {
	const csv, json, lines = "CSV", "JSON", "text lines line,filename,offset"
	var wide []string
	for i := range 2000 {
		wide = append(wide, fmt.Sprint("c", i))
	}
	for want, texts := range map[string][]string{
		csv: {
			"id,v\n1,10\n", "id,v\r\n1,10", "name\tcity\nAnn\tWien\n", "\ufeff\"Order ID\";Price (EUR)\n7;\"1;\n2\"\n", ",a\n0,x\n", "id, v\n1, 10\n",
			"a|b\n" + strings.Repeat("1|2\n", 20) + "bad\n", strings.Join(wide, ",") + "\n" + strings.Repeat("1,", 1999) + "1\n",
		},
		json: {"[\n{\"v\": 1}\n]", "[1,2]\n[3,4]\n", "{\n  \"a\": 1\n}\n"},
		lines: {
			"2026-01-02 10:00:00,123 INFO started\n2026-01-02 10:00:01,007 WARN slow\n",
			"2026-01-02T10:00:00|200|GET /\n2026-01-02T10:00:01|404|GET /x\n",
			"Jan  2 10:00:00 host sshd[1]: closed, 1\nJan  2 10:00:01 host sshd[1]: closed, 2\n",
			"10.0.0.1 - - [02/Jan/2026] \"GET /\" 200 \"(KHTML, like Gecko)\"\n10.0.0.2 - - [02/Jan/2026] \"GET /\" 200 \"(KHTML, like Gecko)\"\n",
			"[2026-01-02 10:00:00] started\n", "[1] started\n", "INFO,started\nWARN,slow\nINFO,stopped\n",
			"Hello, world\nGoodbye, moon\n", "a,b\nc\nd,e,f\n", "a,b\n", "word\nanother\n", "1,2\n3,4\n",
		},
	} {
		for _, text := range texts {
			if got, err := writeAndSniff(t, &pb.Source{}, "a.dat", text); got != want || err != nil {
				t.Errorf("%.60q: got %q, %v; want %q", text, got, err, want)
			}
		}
	}
	for want, contents := range map[string][]string{
		csv:   {"a.csv", "id,v\n1,2\n", "b", "id,v\n", "c", "", "d", "id,v\n3,4\n"},
		lines: {"a.log", "x\n", "a.log.1", "id,v\n1,2\n"},
	} {
		if got, err := writeAndSniff(t, &pb.Source{}, contents...); got != want || err != nil {
			t.Errorf("%q: got %q, %v; want %q", contents, got, err, want)
		}
	}
}

func TestLakeTable_IsRejectedAsPlainFiles(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, name := range []string{
		"delta/_delta_log/1.checkpoint.parquet", "delta/_delta_log/2.checkpoint.parquet", "delta/a.parquet", "delta/b.parquet", "delta/k=1/a.parquet",
		"hudi/.hoodie/hoodie.properties", "hudi/2026/01/a.parquet",
		"ice/metadata/00001-9f.metadata.json", "ice/data/k=1/a.parquet",
		"plain/metadata/about.metadata.json", "plain/data/a.parquet", "linked/a.parquet",
	} {
		writeFile(t, name, "{}")
	}
	if err := os.Symlink("unmounted", "linked/_delta_log"); err != nil {
		t.Fatal(err)
	}
	for entries, want := range map[string]string{
		"delta": "Delta", "delta/*.parquet": "Delta", "**/k=1/a.parquet": "Delta", "delta/k=1": "Delta", "delta/a.parquet delta/b.parquet": "Delta",
		"hudi/2026": "Hudi", "ice": "Iceberg", "ice/data/**/*.parquet": "Iceberg", "linked/*": "Delta",
		"./delta/a.parquet": "can't be read as Parquet", "delta/_delta_log/*": "can't be read as Parquet", "plain/data": "can't be read as Parquet",
	} {
		if _, _, err := listAndSniff(t, fileSource(strings.Fields(entries)...)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", entries, err, want)
		}
	}
}

func TestCompression_IgnoresZeroPaddingAfterGzip(t *testing.T) {
	a, b, zeros := string(compressorByExtension[".gz"]("a\n")), string(compressorByExtension[".gz"]("b\n")), strings.Repeat("\x00", 70_000)
	for content, want := range map[string]string{a + "\x00": "a\n", a + b + zeros: "a\nb\n", a + zeros + b: "a\nb\n", a + zeros + "other data": "", a + b[:5]: ""} {
		var got textreader.Sample
		src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "a.gz"), content))
		fragments, _, err := listAndSniff(t, src)
		if err == nil {
			got, err = ReadTextSample(t.Context(), src, fragments[0], 100, Options{})
		}
		if string(got.Text) != want || (err != nil) != (want == "") {
			t.Errorf("got %q, %v; want %q", got.Text, err, want)
		}
	}
}

func TestSniff_RejectsMixedOrInvalidFiles(t *testing.T) {
	for want, contents := range map[string][]string{
		"a.csv: is CSV, but":     {"a.csv", "a,b\n", "b.json", "{}"},
		"can't be read as Parqu": {"a.parquet", "PAR1 is not enough PAR1", "b.parquet", ""},
		"can't be read as Arrow": {"a.arrow", "ARROW1\x00\x00 is not enough ARROW1"},
	} {
		_, err := writeAndSniff(t, &pb.Source{}, contents...)
		var p *InputError
		if !errors.As(err, &p) || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), contents[0]) {
			t.Errorf("%q: got %v", want, err)
		}
		if strings.HasSuffix(want, "but") && !strings.Contains(err.Error(), contents[2]) {
			t.Errorf("%v: the other file isn't named", err)
		}
	}
	src := &pb.Source{Csv: &pb.Csv{Delimiter: new(";")}}
	if _, err := writeAndSniff(t, src, "a.log", "a;b\n"); err == nil || !strings.Contains(err.Error(), "source.format") {
		t.Errorf("lines with a delimiter: %v", err)
	}
}

// Sniff records each file's first line, so that files with different headers can be recognized. Long first lines
// are not recorded.
func TestSniff_RecordsFirstLineOfCSVFiles(t *testing.T) {
	dir := t.TempDir()
	_, s := mustListAndSniff(t, fileSource(
		writeFile(t, filepath.Join(dir, "a.csv"), "\ufeffa,b\r\n1,2\r\n"),
		writeFile(t, filepath.Join(dir, "b.csv.gz"), string(compressorByExtension[".gz"]("a,c"))),
		writeFile(t, filepath.Join(dir, "c.csv"), strings.Repeat("long,", sniffBytes)+"\n"),
		writeFile(t, filepath.Join(dir, "d.csv"), ""),
	))
	if want := []string{"a,b", "a,c", "", ""}; !slices.Equal(s.CSVFirstLines, want) {
		t.Errorf("got %q, want %q", s.CSVFirstLines, want)
	}
	src := fileSource(writeFile(t, filepath.Join(dir, "e.csv"), "\xff\xfe"+strings.Repeat("x\x00", 3000)+"\n\x00"))
	src.Encoding = "utf-16"
	if _, s = mustListAndSniff(t, src); len(s.CSVFirstLines[0]) != 3000 {
		t.Errorf("%d letters of UTF-16", len(s.CSVFirstLines[0]))
	}
}

// JSON that doesn't have one object per line can't be cut.
func TestSniff_MarksJSONDocumentsUnsplittable(t *testing.T) {
	array := func(n int) string { return "[" + strings.Repeat("1,", n-1) + "1]\n" }
	for text, want := range map[string]bool{
		"[{\"a\":1}]": true, "\ufeff{\n \"a\": 1\n}\n": true, "1\n2\n": false, "{}{}": true,
		"{\"a\":1}\n": false, "\ufeff{\"a\":1}\n": false, "{\"a\":1": false, "{broken\n{\"a\":1}\n": false, "": false,
		array(sniffBytes): true, array(sniffBytes) + array(3): false, array(sniffBytes/2-1) + array(3): false,
		array(longLineSniffBytes) + "\n": true, array(longLineSniffBytes) + array(3): false, "\n " + array(longLineSniffBytes) + "{}": false,
	} {
		fragments, s := mustListAndSniff(t, fileSource(writeFile(t, filepath.Join(t.TempDir(), "x.json"), text)))
		if s.HasJSONDocuments != want || fragments[0].Whole != want {
			t.Errorf("%.60q: documents %v, whole %v", text, s.HasJSONDocuments, fragments[0].Whole)
		}
	}
}

func TestSniff_NeverPanicsOnMalformedInput(t *testing.T) {
	for _, text := range []string{"\"", "\x00", "\n", "\r", ",", "{", "\"\n\"", "\xff", "BZh", "\x1f", "PAR1", "ARROW1", "\xff\xff\xff\xff\x00\x00\x00\x00"} {
		for _, name := range []string{"a.csv", "a", "a.json", "a.parquet", "a.arrow", "a.txt.gz", "a.arrows.zst", "a.csv.bz2", "a.csv.xz", "a.avro"} {
			writeAndSniff(t, &pb.Source{}, name, text)
		}
	}
}

func FuzzSniff(f *testing.F) {
	f.Add("a.csv", "a,b\n1,\"2\n\"\n")
	f.Add("a.arrow", "ARROW1\x00\x00\xff\xff\xff\xffARROW1")
	f.Add("x", "PAR1\x00\x00\x00\x00PAR1")
	f.Fuzz(func(t *testing.T, name, text string) {
		ext := filepath.Ext(name)
		if strings.ContainsAny(ext, "/\x00") || len(ext) > 20 {
			t.Skip()
		}
		src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "x"+ext), text))
		fragments, s, err := listAndSniff(t, src)
		if err != nil || formats.Lookup(s.Format).IsBinary() {
			return
		}
		if _, err := ReadTextSample(t.Context(), src, fragments[0], 100, Options{}); err != nil && failureClass(err) == 0 {
			t.Fatal(err)
		}
	})
}

// arrowFileOfNumbers returns an Arrow file with record batches of the given sizes, which hold the numbers from 0.
func arrowFileOfNumbers(t *testing.T, stream bool, sizes ...int) string {
	t.Helper()
	schema := arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64}}, nil)
	var b bytes.Buffer
	var w interface {
		Write(arrow.RecordBatch) error
		Close() error
	}
	if stream {
		w = ipc.NewWriter(&b, ipc.WithSchema(schema))
	} else {
		var err error
		if w, err = ipc.NewFileWriter(&b, ipc.WithSchema(schema)); err != nil {
			t.Fatal(err)
		}
	}
	n := int64(0)
	for _, size := range sizes {
		rows := array.NewRecordBuilder(memory.DefaultAllocator, schema)
		for range size {
			rows.Field(0).(*array.Int64Builder).Append(n)
			n++
		}
		if err := w.Write(rows.NewRecordBatch()); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

func TestArrow_ReadsFilesAndStreamsInSplits(t *testing.T) {
	dir := t.TempDir()
	src := fileSource(
		writeFile(t, filepath.Join(dir, "a.arrow"), arrowFileOfNumbers(t, false, 3, 0, 4, 2)),
		writeFile(t, filepath.Join(dir, "b.arrows"), arrowFileOfNumbers(t, true, 2, 2)),
		writeFile(t, filepath.Join(dir, "c.arrows.gz"), string(compressorByExtension[".gz"](arrowFileOfNumbers(t, true, 5)))),
	)
	fragments, s := mustListAndSniff(t, src)
	if f := fragments[0]; f.Extent != 9 || len(f.Cuts) != 2 || f.Cuts[0] != 3 || f.Cuts[1] != 7 || f.Unit != workpb.Unit_UNIT_ROWS {
		t.Errorf("got %v", f)
	}
	if !fragments[1].Whole || !fragments[2].Whole || s.Columns[0].Type != "BIGINT" {
		t.Errorf("got %v, %v", fragments, s)
	}
	splits := append(splitFragmentAt(fragments[0], []int{2, 3, 8}), wholeFileSplits(fragments)[1:]...)
	checkNumbers(t, newTestReader(src, s), splits, []int64{0, 1, 2, 3, 4, 5, 6, 7, 8, 0, 1, 2, 3, 0, 1, 2, 3, 4})
}

func TestArrow_RejectsTruncatedStream(t *testing.T) {
	stream := arrowFileOfNumbers(t, true, 100, 100)
	for _, n := range []int{len(stream) / 2, len(stream) - 100} {
		path := writeFile(t, filepath.Join(t.TempDir(), "x.arrows"), stream[:n])
		fragments, s := mustListAndSniff(t, fileSource(path))
		var last error
		for _, err := range newTestReader(fileSource(path), s).Parts(wholeFileSplits(fragments))[0].Records(t.Context()) {
			last = err
		}
		if failureClass(last) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(last.Error(), path) {
			t.Errorf("%d of %d bytes: got %v", n, len(stream), last)
		}
	}
}

func checkNumbers(t *testing.T, r *Reader, splits []*workpb.Split, want []int64) {
	t.Helper()
	var got []int64
	for _, p := range r.Parts(splits) {
		for b, err := range p.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			got = append(got, b.Column(0).(*array.Int64).Int64Values()...)
		}
	}
	a, _ := json.Marshal(got)
	b, _ := json.Marshal(want)
	if !bytes.Equal(a, b) {
		t.Errorf("got %s, want %s", a, b)
	}
}

func TestParquet_ReadsAllRowsAcrossSplits(t *testing.T) {
	for _, path := range corpus.Files(t, "parquet/*.parquet") {
		src := fileSource(path)
		fragments, s := mustListAndSniff(t, src)
		f := fragments[0]
		var rows int64
		for _, p := range newTestReader(src, s).Parts(splitFragmentAt(f, []int{1, 5, 77})) {
			n := p.ToRow - p.FromRow
			for b, err := range p.Records(t.Context()) {
				if err != nil {
					t.Errorf("%s: %v", path, err)
					break
				}
				rows += b.NumRows()
				n -= b.NumRows()
			}
			if p.ToRow >= 0 && n != 0 {
				t.Errorf("%s: rows %d to %d: %d are missing", path, p.FromRow, p.ToRow, n)
			}
		}
		if rows != f.Records && !strings.Contains(path, "corrupt") {
			t.Errorf("%s: %d rows of %d", path, rows, f.Records)
		}
	}
}

func TestParquet_RejectsTruncatedFile(t *testing.T) {
	data, err := os.ReadFile(corpus.Path(t, "parquet/alltypes_plain.parquet"))
	if err != nil {
		t.Fatal(err)
	}
	path := writeFile(t, filepath.Join(t.TempDir(), "x.parquet"), string(data[:len(data)/2]))
	_, _, err = listAndSniff(t, fileSource(path))
	var p *InputError
	if !errors.As(err, &p) || p.Kind != InvalidInput || !strings.Contains(err.Error(), path) {
		t.Fatalf("got %v", err)
	}
}

// zstd --long=31 writes a valid frame with a window of 2 GiB.
func TestCompression_ReportsZstdWindowLimit(t *testing.T) {
	const frame = "\x28\xb5\x2f\xfd\x00\xa8\x11\x00\x00a\n"
	if _, _, err := listAndSniff(t, fileSource(writeFile(t, filepath.Join(t.TempDir(), "a.zst"), frame))); err == nil || !strings.Contains(err.Error(), "above the limit") {
		t.Errorf("got %v", err)
	}
}
