package source

import (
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
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	_ "github.com/millrace/millrace/internal/engine/format/avrofile" // the Avro driver
)

// Every format must have an entry in package formats, and must behave as that entry says.
func TestFormats_BehaveAsRegistered(t *testing.T) {
	var all []pb.Format
	for number := range pb.Format_name {
		if number != 0 {
			all = append(all, pb.Format(number))
		}
	}
	for _, f := range all {
		t.Run(f.String(), func(t *testing.T) {
			row := formats.Lookup(f)
			if row.ID != f {
				t.Fatal("it has no row: see docs/extending.md#add-a-format")
			}
			for _, foreign := range unsupportedFormats {
				if slices.ContainsFunc(strings.Fields(foreign.extensions), func(ext string) bool { return FormatByExtension("a"+ext) == f }) {
					t.Errorf("unsupportedFormats still refuses it as %s", foreign.name)
				}
			}
			// Skip table formats and WebDataset shards. They can't hold arbitrary records, and have their own
			// tests.
			if row.IsInputOnly || len(row.Extensions) == 0 {
				return
			}
			content := encodeTwoRecords(t, f)
			for _, ext := range row.Extensions {
				checkReadsTwoRecords(t, row, "a"+ext, content)
			}
			if row.MagicBytes != "" {
				checkReadsTwoRecords(t, row, "misnamed.csv", content)
			}
			var packed bytes.Buffer
			z := gzip.NewWriter(&packed)
			io.WriteString(z, content)
			z.Close()
			if name := "a" + row.Extensions[0] + ".gz"; row.CanReadCompressed {
				checkReadsTwoRecords(t, row, name, packed.String())
			} else if _, err := writeAndSniff(t, &pb.Source{}, name, packed.String()); err == nil || !strings.Contains(err.Error(), "decompress it first") {
				t.Errorf("%s: got %v, want a refusal", name, err)
			}
		})
	}
}

// encodeTwoRecords returns a file with the records "one" and "two".
func encodeTwoRecords(t *testing.T, f pb.Format) string {
	t.Helper()
	schema := arrow.NewSchema([]arrow.Field{field("word", arrow.BinaryTypes.String)}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"word": "one"}, {"word": "two"}]`))
	if err != nil {
		t.Fatal(err)
	}
	var file bytes.Buffer
	e, err := format.NewEncoder(f, &file, schema, format.EncoderOptions{UseArrowFileFormat: true})
	if err == nil {
		err = errors.Join(e.Write(batch), e.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
	return file.String()
}

func checkReadsTwoRecords(t *testing.T, row *formats.Descriptor, name, content string) {
	t.Helper()
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), name), content))
	fragments, s := mustListAndSniff(t, src)
	if s.Format != row.ID {
		t.Fatalf("%s is recognized as %s", name, s.Format)
	}
	got := listRecords(t, newTestReader(src, s), wholeFileSplits(fragments))
	if len(got) != 2 || !strings.Contains(got[0], "one") || !strings.Contains(got[1], "two") {
		t.Errorf("%s has the records %q", name, got)
	}
}
