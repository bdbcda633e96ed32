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

// SampleKey is the column that holds a WebDataset sample's key: the base name that the sample's files share.
const SampleKey = "__key__"

// IsShardMetadata reports whether a file in a WebDataset shard is metadata, which readers skip. That depends on
// the first element of the file's path, such as __MACOSX.
func IsShardMetadata(name string) bool {
	top, _, _ := strings.Cut(name, "/")
	return top == "__MACOSX" || strings.HasPrefix(top, "__") && strings.HasSuffix(top, "__")
}

// shardEncoder writes a WebDataset shard, which is a tar archive. Each non-NULL value becomes a file named
// KEY.COLUMN in the archive.
type shardEncoder struct {
	to   *tar.Writer
	seen map[string]bool // the keys of the first samples, to detect duplicates
	text []byte
}

func encodeShard(w io.Writer, _ *arrow.Schema, _ EncoderOptions) (Encoder, error) {
	return &shardEncoder{to: tar.NewWriter(w), seen: map[string]bool{}}, nil
}

// Write writes bytes and text as they are, nested values as JSON, and other values as in CSV.
func (e *shardEncoder) Write(batch arrow.RecordBatch) error {
	keys := FieldIndex(batch.Schema(), SampleKey)
	if keys < 0 && batch.NumRows() > 0 {
		return processor.Fatal("WebDataset needs the column %s, which names the files of each sample: add it, as in SELECT id AS %[1]s, content AS jpg", SampleKey)
	}
	texts := columnsOf(batch, plain)
	nested := columnsOf(batch, asJSON)
	for row := range int(batch.NumRows()) {
		key := ""
		if !texts[keys].null(row) {
			key = string(texts[keys].text(nil, row))
		}
		if err := e.begin(key); err != nil {
			return err
		}
		members := 0
		for i, field := range batch.Schema().Fields() {
			if i == keys || texts[i].null(row) {
				continue
			}
			if blob, ok := batch.Column(i).(interface{ Value(int) []byte }); ok && TypeName(field.Type) == "BLOB" {
				e.text = append(e.text[:0], blob.Value(row)...)
			} else if arrow.IsNested(field.Type.ID()) {
				e.text = nested[i].text(e.text[:0], row)
			} else {
				e.text = texts[i].text(e.text[:0], row)
			}
			if err := e.add(key, field.Name); err != nil {
				return err
			}
			members++
		}
		if members == 0 {
			return processor.Fatal("the sample %.200q has only NULL, so a shard can't hold it: leave it out, or add a column", key)
		}
	}
	return nil
}

// begin starts a sample. It fails if the key is invalid or was already used, because a reader could then not find
// the sample.
func (e *shardEncoder) begin(key string) error {
	switch {
	case !fs.ValidPath(key) || strings.Contains(path.Base(key), ".") || strings.Contains(key, "\x00"):
		return processor.Fatal("%.200q can't be a %s, which is a relative path without a dot in its last name: change it, as with replace(name, '.', '_')", key, SampleKey)
	case e.seen[key]:
		return processor.Fatal("two samples of a shard have the %s %.200q: give each its own", SampleKey, key)
	case len(e.seen) < jobspec.MaxFragments:
		e.seen[key] = true
	}
	return nil
}

// add writes e.text as a file in the archive.
func (e *shardEncoder) add(key, extension string) error {
	if extension == "" || strings.ContainsAny(extension, "/\x00") {
		return processor.Fatal("the column %.200q can't be a file's extension: rename it with AS", extension)
	}
	name := key + "." + extension
	if IsShardMetadata(name) {
		return processor.Fatal("readers of a shard take %.200q for metadata, and skip it: give the sample a %s that doesn't begin with __", name, SampleKey)
	}
	if err := e.to.WriteHeader(&tar.Header{Name: name, Size: int64(len(e.text)), Mode: 0o644}); err != nil {
		return err
	}
	_, err := e.to.Write(e.text)
	return err
}

// Close writes the archive's end.
func (e *shardEncoder) Close() error { return e.to.Close() }
