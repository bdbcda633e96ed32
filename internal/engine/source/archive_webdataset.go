package source

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"path"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In the WebDataset format, each tar file is a shard, and is read from its start. Consecutive members whose names
// are equal up to the first dot form a sample, such as 1.jpg and 1.txt. Each sample becomes one record, with one
// column per extension.

const (
	// To find the columns, planning opens up to sampledShards shards, and reads sampledShardBytes from the start
	// of each.
	sampledShards, sampledShardBytes = 16, 4 << 20
	// A record batch ends when it has rowsPerBatch samples, or when its size exceeds sampleBatchBytes.
	sampleBatchBytes = 4 << 20
	// maxExtensions limits the number of distinct extensions, and so the number of columns.
	maxExtensions = 1000
)

// extensionType returns the column type for an extension. As in Python's webdataset package, only the part after
// the last dot matters.
func extensionType(extension string) string {
	switch extension[strings.LastIndexByte(extension, '.')+1:] {
	case "txt", "text", "transcript":
		return "VARCHAR"
	case "cls", "cls2", "index", "inx":
		return "BIGINT"
	case "json", "jsn":
		return "JSON"
	}
	return "BLOB"
}

// nextField advances to the shard's next member that belongs to a sample. It returns io.EOF after the last such
// member.
func (t *tarFile) nextField() (a archived, key, extension string, err error) {
	for {
		if a, err = t.next(); err != nil {
			return a, "", "", err
		}
		folder, base := path.Split(a.name)
		if format.IsShardMetadata(a.name) || isMacMetadata(a.name) {
			continue
		}
		stem, extension, _ := strings.Cut(base, ".")
		if stem == "" || extension == "" || sqlname.Equal(extension, format.SampleKey) {
			return a, "", "", processor.Fatal("%s: its member %.200q belongs to no sample, whose files are named KEY.EXTENSION: remove it, as with tar --delete", t.archive.GetPath(), a.name)
		}
		return a, folder + stem, strings.ToLower(extension), a.problem(t.archive)
	}
}

// sniffShards implements Sniff for the format webdataset. It opens only some shards, unless the source asks to
// unite the columns of all files by name.
func sniffShards(ctx context.Context, src *pb.Source, fragments []*workpb.Fragment, o Options) (*Sniffed, error) {
	if err := o.Measure(ctx, fragments); err != nil {
		return nil, err
	}
	for _, f := range fragments {
		// openTar detects the compression
		f.Whole = true
		f.Section = nil
		f.Compression = pb.Compression_COMPRESSION_NONE
	}
	sample := Spread(fragments, sampledShards)
	if src.GetUnionByName() {
		sample = Spread(fragments, len(fragments))
	}
	extensions := make([][]string, len(sample))
	err := o.withThreadsFor(fragments).each(ctx, len(sample), func(i int) (err error) {
		extensions[i], err = o.extensionsIn(ctx, fragments[sample[i]], src.GetUnionByName())
		return err
	})
	columns := []*workpb.Column{{Name: format.SampleKey, Type: "VARCHAR"}}
	for _, extension := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(extensions...)))) {
		columns = append(columns, &workpb.Column{Name: extension, Type: extensionType(extension)})
	}
	if err == nil && len(columns) > maxExtensions {
		err = tooManyExtensions(fragments[0])
	}
	return &Sniffed{Format: pb.Format_FORMAT_WEBDATASET, Columns: columns, Shapes: []*Shape{{Columns: columns}}}, err
}

func tooManyExtensions(shard *workpb.Fragment) error {
	return processor.Fatal("%s: the shards have %d or more extensions, which begin at a name's first dot: "+
		"rename the members, or read them with --format files '%s/'", shard.GetPath(), maxExtensions, shard.GetName())
}

// extensionsIn returns the extensions of the members at the start of a shard, or of all members if whole is true.
func (o Options) extensionsIn(ctx context.Context, shard *workpb.Fragment, whole bool) (extensions []string, _ error) {
	const leastSamples = 8
	t, err := o.openTar(ctx, shard)
	if err != nil {
		return nil, err
	}
	defer t.Close()
	for samples, latest := 0, ""; len(extensions) < maxExtensions; {
		a, key, extension, err := t.nextField()
		if err == io.EOF {
			return extensions, nil
		} else if err != nil {
			return nil, err
		}
		if key != latest {
			samples++
			latest = key
			if !whole && samples > leastSamples && a.place.GetOffset() > sampledShardBytes {
				return extensions, nil
			}
		}
		if !slices.Contains(extensions, extension) {
			extensions = append(extensions, extension)
		}
	}
	return nil, tooManyExtensions(shard)
}

// shardRows implements Reader.rows for a shard.
func (r *Reader) shardRows(ctx context.Context, in File, shard *workpb.Fragment, yield func(int64, arrow.RecordBatch) bool) error {
	o := r.options
	o.opened = borrowed{in}
	t, err := o.openTar(ctx, shard)
	if err != nil {
		return err
	}
	defer t.Close()
	s := newSamples(t, r.input)
	defer s.builder.Release()
	for at := int64(0); ; {
		a, key, extension, err := t.nextField()
		if err != nil && err != io.EOF {
			return err
		}
		if s.key != "" && key != s.key {
			s.end()
			if err == io.EOF || s.rows >= rowsPerBatch || s.batchBytes >= sampleBatchBytes {
				batch := s.builder.NewRecordBatch()
				continues := yield(at, batch)
				batch.Release()
				if !continues {
					return nil
				}
				at += int64(s.rows)
				s.rows = 0
				s.batchBytes = 0
			}
		}
		if err == io.EOF {
			return nil
		}
		if err := s.add(a, key, extension); err != nil {
			return err
		}
	}
}

// samples builds record batches from the members of a shard.
type samples struct {
	shard    *tarFile
	builder  *array.RecordBuilder
	columns  []*workpb.Column
	maxBytes int64 // the size limit for one sample

	seen       map[string]bool // the sample keys so far, up to a limit, to detect repeats
	key        string          // the unfinished sample's key; empty if there is none
	bytes      int64           // the unfinished sample's size
	rows       int             // the number of finished samples in builder
	batchBytes int64
	content    []byte
}

func newSamples(shard *tarFile, in processor.Input) *samples {
	builder := array.NewRecordBuilder(memory.DefaultAllocator, format.SchemaOf(in.Columns))
	return &samples{shard: shard, builder: builder, columns: in.Columns, maxBytes: in.MaxRecordBytes, seen: map[string]bool{}}
}

// add adds the shard's current member to its sample.
func (s *samples) add(a archived, key, extension string) error {
	fail := func(text string, args ...any) error {
		return processor.Fatal("%s: its member %.200q "+text, append([]any{s.shard.archive.GetPath(), a.name}, args...)...)
	}
	if s.key == "" {
		if s.seen[key] {
			return fail("is apart from the other files of its sample: pack the shard again, as with tar --sort=name")
		}
		s.key = key
		s.bytes = 0
		if len(s.seen) < jobspec.MaxFragments {
			s.seen[key] = true
		}
		s.builder.Field(columnAt(s.columns, format.SampleKey)).(*array.StringBuilder).Append(key)
	}
	column := columnAt(s.columns, extension)
	s.bytes += a.size
	switch {
	case column < 0:
		return fail("has an extension that the sampled shards lack: add --union-by-name, with which planning reads all names")
	case s.builder.Field(column).Len() > s.rows:
		return fail("is there twice: pack the shard again")
	case s.bytes > s.maxBytes:
		return fail("makes its sample larger than %d bytes: raise --max-record", s.maxBytes)
	}
	s.content = slices.Grow(s.content[:0], int(a.size))[:a.size]
	s.batchBytes += a.size
	if _, err := io.ReadFull(s.shard, s.content); err != nil {
		return brokenArchive(s.shard.archive, err)
	}
	if err := appendField(s.builder.Field(column), s.columns[column].GetType(), s.content); err != nil {
		return fail("%v: correct it, or read the members as bytes with --format files '%s/'", err, s.shard.archive.GetName())
	}
	return nil
}

// end finishes a sample.
func (s *samples) end() {
	for _, field := range s.builder.Fields() {
		if field.Len() == s.rows {
			field.AppendNull()
		}
	}
	s.key = ""
	s.rows++
}

func appendField(to array.Builder, columnType string, content []byte) error {
	switch to := to.(type) {
	case *array.Int64Builder:
		number, err := strconv.ParseInt(strings.TrimSpace(string(content)), 10, 64)
		if err != nil {
			return errors.New("is no integer")
		}
		to.Append(number)
	case *array.StringBuilder:
		if !utf8.Valid(content) {
			return errors.New("is not UTF-8 text")
		} else if columnType == "JSON" && !json.Valid(content) {
			return errors.New("is not JSON")
		}
		to.BinaryBuilder.Append(content)
	default:
		to.(*array.BinaryBuilder).Append(content)
	}
	return nil
}
