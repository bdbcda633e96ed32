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
	// To find the columns, planning opens up to maxSampledShards shards, and reads sampledShardBytes from the start
	// of each.
	maxSampledShards, sampledShardBytes = 16, 4 << 20
	// A record batch ends when it has rowsPerBatch samples, or when its size exceeds maxSampleBatchBytes.
	maxSampleBatchBytes = 4 << 20
	// maxShardExtensions limits the number of distinct extensions, and so the number of columns.
	maxShardExtensions = 1000
)

// columnTypeForExtension returns the column type for an extension. As in Python's webdataset package, only the part
// after the last dot matters.
func columnTypeForExtension(extension string) string {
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

// nextSampleMember advances to the shard's next member that belongs to a sample. It returns io.EOF after the last such
// member.
func (t *tarFile) nextSampleMember() (a archiveEntry, key, extension string, err error) {
	for {
		if a, err = t.nextMember(); err != nil {
			return a, "", "", err
		}
		folder, base := path.Split(a.name)
		if format.IsWebDatasetMetadata(a.name) || isMacMetadata(a.name) {
			continue
		}
		stem, extension, _ := strings.Cut(base, ".")
		if stem == "" || extension == "" || sqlname.Equal(extension, format.WebDatasetKeyColumn) {
			return a, "", "", processor.Fatal("%s: its member %.200q belongs to no sample, whose files are named KEY.EXTENSION: remove it, as with tar --delete", t.archive.GetPath(), a.name)
		}
		return a, folder + stem, strings.ToLower(extension), a.checkReadable(t.archive)
	}
}

// sniffWebDataset implements Sniff for the format webdataset. It opens only some shards, unless the source asks to
// unify the columns of all files by name.
func sniffWebDataset(ctx context.Context, src *pb.Source, fragments []*workpb.Fragment, o Options) (*SniffResult, error) {
	if err := o.FillFileStats(ctx, fragments); err != nil {
		return nil, err
	}

	for _, f := range fragments {
		// A shard can only be read from its start, and openTar detects its compression.
		f.Whole = true
		f.Section = nil
		f.Compression = pb.Compression_COMPRESSION_NONE
	}

	sample := PickSampleIndexes(fragments, maxSampledShards)
	if src.GetUnionByName() {
		sample = PickSampleIndexes(fragments, len(fragments))
	}
	extensions := make([][]string, len(sample))
	err := o.withThreadCountFor(fragments).runInParallel(ctx, len(sample), func(i int) (err error) {
		extensions[i], err = o.listShardExtensions(ctx, fragments[sample[i]], src.GetUnionByName())
		return err
	})

	columns := []*workpb.Column{{Name: format.WebDatasetKeyColumn, Type: "VARCHAR"}}
	for _, extension := range slices.Compact(slices.Sorted(slices.Values(slices.Concat(extensions...)))) {
		columns = append(columns, &workpb.Column{Name: extension, Type: columnTypeForExtension(extension)})
	}
	if err == nil && len(columns) > maxShardExtensions {
		err = tooManyExtensionsError(fragments[0])
	}
	return &SniffResult{Format: pb.Format_FORMAT_WEBDATASET, Columns: columns, FileSchemas: []*FileSchema{{Columns: columns}}}, err
}

func tooManyExtensionsError(shard *workpb.Fragment) error {
	return processor.Fatal("%s: the shards have %d or more extensions, which begin at a name's first dot: "+
		"rename the members, or read them with --format files '%s/'", shard.GetPath(), maxShardExtensions, shard.GetName())
}

// listShardExtensions returns the extensions of the members at the start of a shard, or of all members if whole is
// true.
func (o Options) listShardExtensions(ctx context.Context, shard *workpb.Fragment, whole bool) (extensions []string, _ error) {
	const minSamples = 8
	t, err := o.openTar(ctx, shard)
	if err != nil {
		return nil, err
	}
	defer t.Close()

	// A sample ends where the key changes. Stop only there, and only after both enough samples and enough bytes.
	for samples, latest := 0, ""; len(extensions) < maxShardExtensions; {
		a, key, extension, err := t.nextSampleMember()
		if err == io.EOF {
			return extensions, nil
		} else if err != nil {
			return nil, err
		}
		if key != latest {
			samples++
			latest = key
			if !whole && samples > minSamples && a.location.GetOffset() > sampledShardBytes {
				return extensions, nil
			}
		}
		if !slices.Contains(extensions, extension) {
			extensions = append(extensions, extension)
		}
	}
	return nil, tooManyExtensionsError(shard)
}

// readWebDatasetRows implements Reader.readSplitRows for a shard.
func (r *Reader) readWebDatasetRows(ctx context.Context, in File, shard *workpb.Fragment, yield func(int64, arrow.RecordBatch) bool) error {
	o := r.options
	o.preopenedFile = nopCloserFile{in}
	t, err := o.openTar(ctx, shard)
	if err != nil {
		return err
	}
	defer t.Close()

	s := newSampleBatchBuilder(t, r.input)
	defer s.builder.Release()
	for at := int64(0); ; {
		a, key, extension, err := t.nextSampleMember()
		if err != nil && err != io.EOF {
			return err
		}
		// A different key, including the empty one at the shard's end, completes the current sample.
		if s.currentKey != "" && key != s.currentKey {
			s.finishSample()
			if err == io.EOF || s.rowCount >= rowsPerBatch || s.batchBytes >= maxSampleBatchBytes {
				batch := s.builder.NewRecordBatch()
				continues := yield(at, batch)
				batch.Release()
				if !continues {
					return nil
				}
				at += int64(s.rowCount)
				s.rowCount = 0
				s.batchBytes = 0
			}
		}

		if err == io.EOF {
			return nil
		}
		if err := s.addMember(a, key, extension); err != nil {
			return err
		}
	}
}

// sampleBatchBuilder builds record batches from the members of a shard.
type sampleBatchBuilder struct {
	shard          *tarFile
	builder        *array.RecordBuilder
	columns        []*workpb.Column
	maxSampleBytes int64 // the size limit for one sample

	seenKeys           map[string]bool // the sample keys so far, up to a limit, to detect repeats
	currentKey         string          // the unfinished sample's key; empty if there is none
	currentSampleBytes int64           // the unfinished sample's size
	rowCount           int             // the number of finished samples in builder
	batchBytes         int64
	memberBuffer       []byte
}

func newSampleBatchBuilder(shard *tarFile, in processor.Input) *sampleBatchBuilder {
	builder := array.NewRecordBuilder(memory.DefaultAllocator, format.ToArrowSchema(in.Columns))
	return &sampleBatchBuilder{
		shard: shard, builder: builder, columns: in.Columns, maxSampleBytes: in.MaxRecordBytes,
		seenKeys: map[string]bool{},
	}
}

// addMember adds the shard's current member to its sample.
func (s *sampleBatchBuilder) addMember(a archiveEntry, key, extension string) error {
	fail := func(text string, args ...any) error {
		return processor.Fatal("%s: its member %.200q "+text, append([]any{s.shard.archive.GetPath(), a.name}, args...)...)
	}

	if s.currentKey == "" {
		if s.seenKeys[key] {
			return fail("is apart from the other files of its sample: pack the shard again, as with tar --sort=name")
		}
		s.currentKey = key
		s.currentSampleBytes = 0
		if len(s.seenKeys) < jobspec.MaxFragments {
			s.seenKeys[key] = true
		}
		s.builder.Field(columnIndex(s.columns, format.WebDatasetKeyColumn)).(*array.StringBuilder).Append(key)
	}

	column := columnIndex(s.columns, extension)
	s.currentSampleBytes += a.unpackedBytes
	switch {
	case column < 0:
		return fail("has an extension that the shards used to detect the columns don't have: add --union-by-name to detect the columns from all shards")
	case s.builder.Field(column).Len() > s.rowCount:
		return fail("is there twice: pack the shard again")
	case s.currentSampleBytes > s.maxSampleBytes:
		return fail("makes its sample larger than %d bytes: raise --max-record", s.maxSampleBytes)
	}

	s.memberBuffer = slices.Grow(s.memberBuffer[:0], int(a.unpackedBytes))[:a.unpackedBytes]
	s.batchBytes += a.unpackedBytes
	if _, err := io.ReadFull(s.shard, s.memberBuffer); err != nil {
		return wrapArchiveError(s.shard.archive, err)
	}
	if err := appendMemberValue(s.builder.Field(column), s.columns[column].GetType(), s.memberBuffer); err != nil {
		return fail("%v: correct it, or read the members as bytes with --format files '%s/'", err, s.shard.archive.GetName())
	}
	return nil
}

// finishSample completes the current sample's row, with NULL for each extension that the sample lacks.
func (s *sampleBatchBuilder) finishSample() {
	for _, field := range s.builder.Fields() {
		if field.Len() == s.rowCount {
			field.AppendNull()
		}
	}
	s.currentKey = ""
	s.rowCount++
}

// appendMemberValue parses a member's content as its column's type, and appends it.
func appendMemberValue(to array.Builder, columnType string, content []byte) error {
	switch to := to.(type) {
	case *array.Int64Builder:
		number, err := strconv.ParseInt(strings.TrimSpace(string(content)), 10, 64)
		if err != nil {
			return errors.New("is not an integer")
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
