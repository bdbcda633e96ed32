package source

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"io"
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
	"github.com/millrace/millrace/internal/engine/format"
)

// registered is a file format that exists only in this test. A file consists of magic bytes followed by an Arrow
// stream.
const registered pb.Format = 1000

func init() {
	const magic = "\x00marked\x00"
	format.Register(formats.Row{
		ID: registered, Title: "marked Arrow", Extensions: []string{".marked"}, Magic: magic, Types: formats.Stored, ReadsCompressed: true,
	}, format.Codec{
		NewEncoder: func(w io.Writer, schema *arrow.Schema, _ format.EncoderOptions) (format.Encoder, error) {
			_, err := io.WriteString(w, magic)
			return ipc.NewWriter(w, ipc.WithSchema(schema)), err
		},
		Read: func(content *bufio.Reader) (array.RecordReader, error) {
			content.Discard(len(magic))
			return format.ReadArrowStream(content)
		},
	})
}

// Every format must have an entry in package formats, and must behave as that entry says.
func TestEveryFormat(t *testing.T) {
	all := []pb.Format{registered}
	for number := range pb.Format_name {
		if number != 0 {
			all = append(all, pb.Format(number))
		}
	}
	for _, f := range all {
		t.Run(f.String(), func(t *testing.T) {
			row := formats.Of(f)
			if row.ID != f {
				t.Fatal("it has no row: see CONTRIBUTING.md")
			}
			for _, foreign := range foreignFormats {
				if slices.ContainsFunc(strings.Fields(foreign.extensions), func(ext string) bool { return FormatCalled("a"+ext) == f }) {
					t.Errorf("foreignFormats still refuses it as %s", foreign.name)
				}
			}
			// Skip table formats and WebDataset shards. They can't hold arbitrary records, and have their own
			// tests.
			if row.InputOnly || len(row.Extensions) == 0 {
				return
			}
			content := twoWords(t, f)
			for _, ext := range row.Extensions {
				checkTwoWords(t, row, "a"+ext, content)
			}
			if row.Magic != "" {
				checkTwoWords(t, row, "misnamed.csv", content)
			}
			var packed bytes.Buffer
			z := gzip.NewWriter(&packed)
			io.WriteString(z, content)
			z.Close()
			if name := "a" + row.Extensions[0] + ".gz"; row.ReadsCompressed {
				checkTwoWords(t, row, name, packed.String())
			} else if _, err := sniffed(t, &pb.Source{}, name, packed.String()); err == nil || !strings.Contains(err.Error(), "decompress it first") {
				t.Errorf("%s: got %v, want a refusal", name, err)
			}
		})
	}
}

// twoWords returns a file with the records "one" and "two".
func twoWords(t *testing.T, f pb.Format) string {
	t.Helper()
	schema := arrow.NewSchema([]arrow.Field{field("word", arrow.BinaryTypes.String)}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"word": "one"}, {"word": "two"}]`))
	if err != nil {
		t.Fatal(err)
	}
	var file bytes.Buffer
	e, err := format.NewEncoder(f, &file, schema, format.EncoderOptions{ArrowFile: true})
	if err == nil {
		err = errors.Join(e.Write(batch), e.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
	return file.String()
}

func checkTwoWords(t *testing.T, row *formats.Row, name, content string) {
	t.Helper()
	src := files(write(t, filepath.Join(t.TempDir(), name), content))
	fragments, s := planned(t, src)
	if s.Format != row.ID {
		t.Fatalf("%s is recognized as %s", name, s.Format)
	}
	got := recordsOf(t, readerOf(src, s), wholes(fragments))
	if len(got) != 2 || !strings.Contains(got[0], "one") || !strings.Contains(got[1], "two") {
		t.Errorf("%s has the records %q", name, got)
	}
}
