package source

import (
	"bytes"
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
)

// arrowFile returns an Arrow file with rows that are given as JSON.
func arrowFile(t *testing.T, rows string, fields ...arrow.Field) string {
	t.Helper()
	schema := arrow.NewSchema(fields, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(rows))
	if err != nil {
		t.Fatal(err)
	}
	var b bytes.Buffer
	w, err := ipc.NewFileWriter(&b, ipc.WithSchema(schema))
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(w.Write(batch), w.Close()); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

func field(name string, t arrow.DataType) arrow.Field {
	return arrow.Field{Name: name, Type: t, Nullable: true}
}

// readAllRows returns the records of all files, and the columns that they were read with.
func readAllRows(t *testing.T, src *pb.Source) (rows, columns string) {
	t.Helper()
	fragments, s := mustListAndSniff(t, src)
	var schema *arrow.Schema
	for _, p := range newTestReader(src, s).Parts(wholeFileSplits(fragments)) {
		for b, err := range p.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			if schema != nil && !schema.Equal(b.Schema()) {
				t.Fatalf("%v after %v", b.Schema(), schema)
			}
			schema = b.Schema()
			text, err := b.MarshalJSON()
			if err != nil {
				t.Fatal(err)
			}
			rows += string(text)
		}
	}
	for _, c := range s.Columns {
		columns += c.GetName() + " " + c.GetType() + ", "
	}
	return strings.ReplaceAll(rows, "\n", ""), columns
}

// Files with different columns are read as one table, whatever Arrow types their values have.
func TestUnifySchemas_MergesColumnsByName(t *testing.T) {
	dir, number, text := t.TempDir(), arrow.PrimitiveTypes.Int64, arrow.BinaryTypes.String
	dictionary := &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int8, ValueType: text}
	src := fileSource(
		writeFile(t, filepath.Join(dir, "a.arrow"), arrowFile(t, `[{"n":1,"s":"x"}]`, field("n", number), field("s", dictionary), field("e", arrow.Null))),
		writeFile(t, filepath.Join(dir, "b.arrow"), arrowFile(t, `[{"S":"y","N":2,"e":"z"}]`, field("e", text), field("S", arrow.BinaryTypes.LargeString), field("N", arrow.PrimitiveTypes.Int8))),
		writeFile(t, filepath.Join(dir, "c.arrow.gz"), string(compressorByExtension[".gz"](arrowFile(t, `[{"n":3,"more":true}]`, field("n", number), field("more", arrow.FixedWidthTypes.Boolean))))),
	)
	var notes []string
	fragments, _ := List(t.Context(), src, Options{})
	Sniff(t.Context(), src, fragments, Options{OnNote: func(n *pb.Note) {
		if note.UnitedFiles.Is(n) {
			notes = append(notes, n.Text)
		}
	}})
	if len(notes) != 1 || !strings.Contains(notes[0], `"n" is BIGINT in `+src.Files[0]+", and TINYINT in "+src.Files[1]) {
		t.Errorf("the notes are %q", notes)
	}
	rows, columns := readAllRows(t, src)
	if want := `[{"e":null,"more":null,"n":1,"s":"x"}][{"e":"z","more":null,"n":2,"s":"y"}][{"e":null,"more":true,"n":3,"s":null}]`; rows != want {
		t.Errorf("got %s\nwant %s", rows, want)
	}
	if columns != "n BIGINT, s VARCHAR, e VARCHAR, more BOOLEAN, " {
		t.Errorf("got %s", columns)
	}
}

// A value that doesn't fit the first file's type gives an error that names its file.
func TestUnifySchemas_NamesFileOnTypeMismatch(t *testing.T) {
	dir := t.TempDir()
	src := fileSource(
		writeFile(t, filepath.Join(dir, "a.arrow"), arrowFile(t, `[{"n":1}]`, field("n", arrow.PrimitiveTypes.Int8))),
		writeFile(t, filepath.Join(dir, "b.arrow"), arrowFile(t, `[{"n":300}]`, field("n", arrow.PrimitiveTypes.Int64))),
	)
	fragments, s := mustListAndSniff(t, src)
	if !s.HasMixedSchemas || len(s.FileSchemas) != 2 {
		t.Errorf("got %v", s)
	}
	var last error
	for _, err := range newTestReader(src, s).Parts(wholeFileSplits(fragments))[1].Records(t.Context()) {
		last = err
	}
	if failureClass(last) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(last.Error(), src.Files[1]) || !strings.Contains(last.Error(), "TINYINT") {
		t.Errorf("got %v", last)
	}
}

// Duplicate and empty column names are replaced as in DuckDB. A column of Arrow's null type is read like any other
// column.
func TestArrow_RenamesDuplicateAndEmptyColumns(t *testing.T) {
	number := arrow.PrimitiveTypes.Int64
	path := writeFile(t, filepath.Join(t.TempDir(), "x.arrow"), arrowFile(t, `[{"n":1,"N":2,"":3,"l":[null]}]`,
		field("n", number), field("N", number), field("", number), field("l", arrow.ListOf(arrow.Null))))
	rows, columns := readAllRows(t, fileSource(path))
	if rows != `[{"N_1":2,"l":[null],"n":1,"v2":3}]` || columns != `n BIGINT, N_1 BIGINT, v2 BIGINT, l "NULL"[], ` {
		t.Errorf("got %s, %s", rows, columns)
	}
}

// Counting the rows of an Arrow file reads only the headers of its record batches.
func TestArrow_CountsRowsFromBatchHeaders(t *testing.T) {
	const batches, rows = 50, 10_000
	sizes := make([]int, batches)
	for i := range sizes {
		sizes[i] = rows
	}
	data := arrowFileOfNumbers(t, false, sizes...)
	in := &byteCountingReader{Reader: strings.NewReader(data)}
	_, counts, err := format.ReadArrowFile(newSectionReader(in, int64(len(data))))
	if err != nil || len(counts) != batches || counts[7] != rows {
		t.Fatalf("%v, %v", counts, err)
	}
	if in.bytesRead > batches*1000 {
		t.Errorf("%d of %d bytes were read", in.bytesRead, len(data))
	}
}

type byteCountingReader struct {
	*strings.Reader
	File
	bytesRead int
}

func (f *byteCountingReader) ReadAt(p []byte, at int64) (int, error) {
	f.bytesRead += len(p)
	return f.Reader.ReadAt(p, at)
}
