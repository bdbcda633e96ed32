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
)

// If a file is not compressed as its extension says, the error names the file.
func TestCompression_ReportsWrongExtension(t *testing.T) {
	for _, ending := range []string{".gz", ".zst", ".bz2", ".xz"} {
		path := writeFile(t, filepath.Join(t.TempDir(), "x.csv"+ending), "no compressed data\n")
		_, _, err := listAndSniff(t, fileSource(path))
		if failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(err.Error(), path) || !strings.Contains(err.Error(), "after 0 bytes") {
			t.Errorf("%s: got %v", ending, err)
		}
	}
}

// A file name that is not valid UTF-8 is refused, because names are sent in Protobuf strings, which must be UTF-8.
func TestList_RejectsNonUTF8Names(t *testing.T) {
	dir := t.TempDir()
	writeFile(t, filepath.Join(dir, "bad\xff.txt"), "x\n")
	for _, entry := range []string{dir, filepath.Join(dir, "*")} {
		_, err := listRelativePaths(t, entry)
		var p *InputError
		if !errors.As(err, &p) || p.Kind != InvalidInput || !strings.Contains(err.Error(), `bad\xff.txt`) {
			t.Errorf("%s: got %v", entry, err)
		}
	}
}

// Arrow data with invalid offsets is refused. Otherwise it would be read out of bounds.
func TestArrow_RejectsOutOfBoundsOffsets(t *testing.T) {
	b := array.NewStringBuilder(memory.DefaultAllocator)
	defer b.Release()
	b.AppendValues([]string{"MARKER", "b", "c"}, nil)
	column := b.NewArray()
	defer column.Release()
	schema := arrow.NewSchema([]arrow.Field{{Name: "s", Type: arrow.BinaryTypes.String}}, nil)
	batch := array.NewRecordBatch(schema, []arrow.Array{column}, 3)
	defer batch.Release()
	var buf bytes.Buffer
	w := ipc.NewWriter(&buf, ipc.WithSchema(schema))
	if err := errors.Join(w.Write(batch), w.Close()); err != nil {
		t.Fatal(err)
	}
	data := buf.Bytes()
	offsets := bytes.Index(data, []byte("\x00\x00\x00\x00\x06\x00\x00\x00\x07\x00\x00\x00\x08\x00\x00\x00"))
	data[offsets+4] = 0xff
	path := writeFile(t, filepath.Join(t.TempDir(), "x.arrows"), string(data))
	fragments, s := mustListAndSniff(t, fileSource(path))
	var last error
	for _, err := range newTestReader(fileSource(path), s).Parts(wholeFileSplits(fragments))[0].Records(t.Context()) {
		last = err
	}
	if failureClass(last) != pb.OutcomeClass_OUTCOME_CLASS_FATAL || !strings.Contains(last.Error(), path) {
		t.Errorf("got %v", last)
	}
}
