package format

import (
	"archive/tar"
	"io"
	"io/fs"
	"path"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
)

// WebDatasetKeyColumn is the column that holds a WebDataset sample's key: the base name that the sample's files share.
const WebDatasetKeyColumn = "__key__"

// IsWebDatasetMetadata reports whether a file in a WebDataset shard is metadata, which readers skip. That depends on
// the first element of the file's path, such as __MACOSX.
func IsWebDatasetMetadata(name string) bool {
	top, _, _ := strings.Cut(name, "/")
	return top == "__MACOSX" || strings.HasPrefix(top, "__") && strings.HasSuffix(top, "__")
}

// webDatasetEncoder writes a WebDataset shard, which is a tar archive. Each non-NULL value becomes a file named
// KEY.COLUMN in the archive.
type webDatasetEncoder struct {
	archive        *tar.Writer
	seenSampleKeys map[string]bool // the keys of the first samples, to detect duplicates
	fileContent    []byte
}

func openWebDatasetEncoder(w io.Writer, _ *arrow.Schema, _ EncoderOptions) (Encoder, error) {
	return &webDatasetEncoder{archive: tar.NewWriter(w), seenSampleKeys: map[string]bool{}}, nil
}

// Write writes bytes and text as they are, nested values as JSON, and other values as in CSV.
func (e *webDatasetEncoder) Write(batch arrow.RecordBatch) error {
	keyColumn := FieldIndex(batch.Schema(), WebDatasetKeyColumn)
	if keyColumn < 0 && batch.NumRows() > 0 {
		return processor.Fatal("WebDataset needs the column %s, which names the files of each sample: add it, as in SELECT id AS %[1]s, content AS jpg", WebDatasetKeyColumn)
	}

	texts := newColumnFormatters(batch, styleText)
	nested := newColumnFormatters(batch, styleJSON)
	for row := range int(batch.NumRows()) {
		key := ""
		if !texts[keyColumn].isNull(row) {
			key = string(texts[keyColumn].appendValue(nil, row))
		}
		if err := e.beginSample(key); err != nil {
			return err
		}

		fileCount := 0
		for i, field := range batch.Schema().Fields() {
			if i == keyColumn || texts[i].isNull(row) {
				continue
			}
			if blob, ok := batch.Column(i).(interface{ Value(int) []byte }); ok && SQLTypeName(field.Type) == "BLOB" {
				e.fileContent = append(e.fileContent[:0], blob.Value(row)...)
			} else if arrow.IsNested(field.Type.ID()) {
				e.fileContent = nested[i].appendValue(e.fileContent[:0], row)
			} else {
				e.fileContent = texts[i].appendValue(e.fileContent[:0], row)
			}
			if err := e.writeSampleFile(key, field.Name); err != nil {
				return err
			}
			fileCount++
		}
		if fileCount == 0 {
			return processor.Fatal("the sample %.200q has only NULL, so a shard can't hold it: leave it out, or add a column", key)
		}
	}
	return nil
}

// beginSample starts a sample. It fails if the key is invalid or was already used, because a reader could then not find
// the sample.
func (e *webDatasetEncoder) beginSample(key string) error {
	switch {
	case !fs.ValidPath(key) || strings.Contains(path.Base(key), ".") || strings.Contains(key, "\x00"):
		return processor.Fatal("%.200q can't be a %s, which is a relative path without a dot in its last name: change it, as with replace(name, '.', '_')", key, WebDatasetKeyColumn)
	case e.seenSampleKeys[key]:
		return processor.Fatal("two samples of a shard have the %s %.200q: give each its own", WebDatasetKeyColumn, key)
	// Limit the memory for keys. A duplicate among the later samples goes undetected.
	case len(e.seenSampleKeys) < jobspec.MaxFragments:
		e.seenSampleKeys[key] = true
	}
	return nil
}

// writeSampleFile writes e.fileContent to the archive, as the file KEY.EXTENSION.
func (e *webDatasetEncoder) writeSampleFile(key, extension string) error {
	if extension == "" || strings.ContainsAny(extension, "/\x00") {
		return processor.Fatal("the column %.200q can't be a file's extension: rename it with AS", extension)
	}
	name := key + "." + extension
	if IsWebDatasetMetadata(name) {
		return processor.Fatal("readers of a shard take %.200q for metadata, and skip it: give the sample a %s that doesn't begin with __", name, WebDatasetKeyColumn)
	}

	if err := e.archive.WriteHeader(&tar.Header{Name: name, Size: int64(len(e.fileContent)), Mode: 0o644}); err != nil {
		return err
	}
	_, err := e.archive.Write(e.fileContent)
	return err
}

// Close writes the archive's end.
func (e *webDatasetEncoder) Close() error { return e.archive.Close() }
