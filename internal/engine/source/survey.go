package source

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Before a job writes to an output folder, a survey checks that the folder isn't another system's table. If the job
// appends, the survey also infers the format, partitioning and columns of the existing files, so that the new files can
// be read together with them. The folder may be huge, so only a sample of its files is listed and opened.

const (
	// maxSurveySampleFiles is how many files of an output folder are opened.
	maxSurveySampleFiles = 32
	// surveyTextSampleBytes is how much of each text file is read.
	surveyTextSampleBytes = 64 << 10
	// maxSurveyAttempts is the maximum number of tries for a survey. A try can fail because another process removes a
	// file after it was listed.
	maxSurveyAttempts = 3
)

// OutputSurvey examines a sample of the files in an output folder.
type OutputSurvey struct {
	Roots  *dataroots.Roots
	Folder string
	// IsAppending is true if the job adds files that must be compatible with the folder's existing files. If it is false,
	// the survey opens no file.
	IsAppending bool
	// Format selects which files to examine if the folder holds several formats. It may be unspecified.
	Format pb.Format
	// IsReplaced reports whether the job replaces the named file. The columns of such files are ignored. It may be
	// nil.
	IsReplaced func(name string) bool
}

// ExistingOutput describes the files that an output folder holds.
type ExistingOutput struct {
	// SniffResult includes the files' columns. CSV columns have the type "NULL", and files of lines have no columns.
	SniffResult
	// SampledFiles are the sampled files. There is at least one, and their names are relative to the folder.
	SampledFiles []*workpb.Fragment
	// PartitionBy lists the columns that name subfolders, outermost first.
	PartitionBy []string
	// CSVDialect is the dialect of the files if they are CSV, and otherwise nil.
	CSVDialect *textreader.CSVDetection
	// ParquetCodec is the compression that the Parquet files use. It is unspecified if Millrace can't write that
	// compression.
	ParquetCodec pb.ParquetCodec
}

// InspectFolder describes the existing files in the output folder. It fails if another system manages the folder. It
// returns nil if there are no files with which the job's result must be compatible.
func (s OutputSurvey) InspectFolder(ctx context.Context) (existing *ExistingOutput, err error) {
	if err := CheckOutputNotInTable(ctx, s.Roots, s.Folder); err != nil {
		return nil, err
	}

	for range maxSurveyAttempts {
		w := &surveyWalker{OutputSurvey: s, ctx: ctx}
		if err := w.walkFolder(""); err != nil || !s.IsAppending {
			return nil, err
		}
		if existing, err = s.inspectDataFiles(ctx, w.files); err == nil || AsRequestFailure(err) != nil {
			return existing, err
		}
	}

	if failed, ok := errors.AsType[*processor.Failure](err); ctx.Err() != nil || ok && note.OutputDiffers.Caused(failed.Detail) {
		return nil, err
	}
	return nil, format.SchemaMismatchError("they can't be read (%v); move that file away", err)
}

// inspectDataFiles describes the files that hold a folder's records. If some files have columns, it ignores files
// such as README.txt.
func (s OutputSurvey) inspectDataFiles(ctx context.Context, names []string) (*ExistingOutput, error) {
	// Narrow the files by each preference in turn, unless that would leave none.
	for _, prefers := range []func(pb.Format) bool{
		func(f pb.Format) bool { return f != pb.Format_FORMAT_UNSPECIFIED },
		func(f pb.Format) bool { return formats.Lookup(f).HasColumns() },
		func(f pb.Format) bool { return f == s.Format },
	} {
		some := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !prefers(FormatByExtension(name)) })
		if len(some) > 0 {
			names = some
		}
	}
	if len(names) == 0 {
		return nil, nil
	}

	// The remaining files must agree on their format and their partitioning.
	namedFormat := FormatByExtension(names[0])
	keys := partitionColumnsInPath(names[0])
	for _, name := range names {
		partitionColumns := partitionColumnsInPath(name)
		switch {
		case FormatByExtension(name) != namedFormat:
			return nil, format.SchemaMismatchError("%s and %s have different formats; name one with --output-format", names[0], name)
		case !slices.EqualFunc(partitionColumns, keys, sqlname.Equal):
			return nil, format.SchemaMismatchError("%s and %s are partitioned differently; move one of them away", names[0], name)
		case slices.Contains(partitionColumns, ""):
			return nil, format.SchemaMismatchError("%s is partitioned below a subfolder; write to that subfolder", name)
		}
	}

	isOther := func(name string) bool { return !IsArchive(name) }
	// WebDataset shards need not have the same columns, so the existing shards don't restrict the result.
	if s.Format == pb.Format_FORMAT_WEBDATASET && len(keys) == 0 && !slices.ContainsFunc(names, isOther) {
		return nil, nil
	}

	existing, err := s.inspectRetainedFiles(ctx, namedFormat, names)
	if existing == nil || err != nil {
		return nil, err
	}
	// Plain text that isn't named as data, such as a README, doesn't restrict the result either.
	isProse := namedFormat != existing.Format && existing.Format == pb.Format_FORMAT_LINES && existing.UnparsableErr == nil
	if isProse && len(keys) == 0 {
		return nil, nil
	}
	existing.PartitionBy = keys
	return existing, nil
}

// inspectRetainedFiles calls InspectFiles for the files that the job doesn't replace. If the job replaces every file,
// it describes all files, but leaves the columns out of the description.
func (s OutputSurvey) inspectRetainedFiles(ctx context.Context, as pb.Format, names []string) (*ExistingOutput, error) {
	isReplaced := func(name string) bool { return s.IsReplaced != nil && s.IsReplaced(name) }
	if kept := slices.DeleteFunc(slices.Clone(names), isReplaced); len(kept) > 0 {
		return s.InspectFiles(ctx, as, kept)
	}
	existing, err := s.InspectFiles(ctx, as, names)
	if existing != nil {
		existing.Columns = nil
		existing.FileSchemas = nil
	}
	return existing, err
}

// partitionColumnsInPath returns the partition column that each folder in a file's path names, such as "year" for
// year=2026. A folder that is not a partition gives "". The list ends with the last partition folder.
func partitionColumnsInPath(name string) (columns []string) {
	for i, folder := range strings.Split(path.Dir(name), "/") {
		for column := range format.ParsePartitionFolders(folder) {
			// Pad with "" for the preceding folders that are not partitions.
			columns = append(append(columns, make([]string, i-len(columns))...), column)
		}
	}
	return columns
}

// InspectFiles opens a sample of the named files in the folder, and describes them. The argument as is their format,
// and may be unspecified. It returns nil if the files are empty.
func (s OutputSurvey) InspectFiles(ctx context.Context, as pb.Format, names []string) (*ExistingOutput, error) {
	o := Options{Roots: s.Roots, SniffEveryObject: true, KeepsOwnBytes: true}
	src := &pb.Source{Format: as}
	files, err := s.pickSampleFiles(ctx, names)
	if err != nil || len(files) == 0 {
		return nil, err
	}
	sniffed, err := Sniff(ctx, src, files, o)
	if err != nil {
		return nil, err
	}

	existing := &ExistingOutput{SniffResult: *sniffed, SampledFiles: files}
	// Millrace can't write this format, so only a user's program can add such files to the folder.
	if row := formats.Lookup(existing.Format); row.IsInputOnly && row.SchemaSource == formats.StoredSchema {
		existing.Format = pb.Format_FORMAT_LINES
		existing.UnparsableErr = InputErrorf("%s: is %s", files[0].GetPath(), row.DisplayName)
	}
	switch {
	case existing.UnparsableErr != nil, existing.Format == pb.Format_FORMAT_LINES:
		existing.Columns = nil
	case formats.Lookup(existing.Format).IsText:
		err = existing.inferTextColumns(ctx, src, o)
	default:
		existing.dropPlaceholderColumn()
		err = existing.detectParquetCodec(ctx, o)
	}
	return existing, err
}

// pickSampleFiles picks evenly spaced files, including the first and the last, and returns fragments with their sizes.
// It skips empty and missing files.
func (s OutputSurvey) pickSampleFiles(ctx context.Context, names []string) ([]*workpb.Fragment, error) {
	files := make([]*workpb.Fragment, min(len(names), maxSurveySampleFiles))
	err := Options{Threads: bucket.DefaultConcurrency}.runInParallel(ctx, len(files), func(i int) error {
		name := names[i*(len(names)-1)/max(len(files)-1, 1)]
		files[i] = &workpb.Fragment{Path: location.Join(s.Folder, name), Name: name}
		if err := s.fillFileStats(ctx, files[i]); !isNotExist(err) {
			return err
		}
		return nil
	})
	return slices.DeleteFunc(files, func(f *workpb.Fragment) bool { return f.GetSizeBytes() == 0 }), err
}

func (s OutputSurvey) fillFileStats(ctx context.Context, f *workpb.Fragment) error {
	if !IsRemoteObject(f) {
		info, err := s.Roots.Stat(f.GetPath())
		if err == nil {
			setFileStats(f, info)
		}
		return err
	}

	b, key, err := s.Roots.Bucket(f.GetPath())
	if err != nil {
		return err
	}
	o, err := b.Stat(ctx, key)
	f.Version = o.Version
	setFileStats(f, &dataroots.FileInfo{SizeBytes: o.Size, ModifiedAt: time.Unix(max(o.ModifiedAt.Unix(), 0), 0)})
	return err
}

// dropPlaceholderColumn removes the placeholder column that format.NewEncoder adds to an empty result without columns.
func (e *ExistingOutput) dropPlaceholderColumn() {
	isPlaceholder := func(c *workpb.Column) bool { return format.IsPlaceholderSchema([]*workpb.Column{c}) }
	if slices.ContainsFunc(e.FileSchemas, func(s *FileSchema) bool { return format.IsPlaceholderSchema(s.Columns) }) {
		e.Columns = slices.DeleteFunc(e.Columns, isPlaceholder)
	}
}

// detectParquetCodec finds the compression of the first Parquet file that has rows.
func (e *ExistingOutput) detectParquetCodec(ctx context.Context, o Options) error {
	at := slices.IndexFunc(e.SampledFiles, func(f *workpb.Fragment) bool { return f.GetRecords() > 0 })
	if e.Format != pb.Format_FORMAT_PARQUET || at < 0 {
		return nil
	}
	in, err := openIfUnchanged(ctx, e.SampledFiles[at], o)
	if err != nil {
		return err
	}
	defer in.Close()

	return recoverDecoderPanic(new(false), func() error {
		pf, _, err := openParquet(newSectionReader(in, e.SampledFiles[at].GetSizeBytes()))
		if err != nil {
			return err
		}
		name := strings.Replace(pf.MetaData().RowGroups[0].Columns[0].MetaData.Codec.String(), "UNCOMPRESSED", "NONE", 1)
		e.ParquetCodec = pb.ParquetCodec(pb.ParquetCodec_value["PARQUET_CODEC_"+name])
		return nil
	})
}

// inferTextColumns finds the columns of CSV or JSON.
func (e *ExistingOutput) inferTextColumns(ctx context.Context, src *pb.Source, o Options) error {
	samples := make([]textreader.Sample, len(e.SampledFiles))
	err := o.ForEachFragment(ctx, e.SampledFiles, func(i int) (err error) {
		samples[i], err = ReadTextSample(ctx, src, e.SampledFiles[i], surveyTextSampleBytes, o)
		return err
	})

	samples = slices.DeleteFunc(samples, func(s textreader.Sample) bool { return len(bytes.TrimSpace(s.Text)) == 0 })
	switch {
	case err != nil, len(samples) == 0, e.HasJSONDocuments:
	case slices.ContainsFunc(samples, func(s textreader.Sample) bool { return !utf8.Valid(s.Text[:bytes.LastIndexByte(s.Text, '\n')+1]) }):
		e.UnparsableErr = errors.New("their text is not UTF-8")
	case e.Format == pb.Format_FORMAT_CSV:
		e.inferCSVColumns(samples, MaxRecordBytes(src))
	default:
		e.inferJSONColumns(samples)
	}
	return err
}

// inferCSVColumns takes the column names from the first line, even if that line looks like a record, as the header
// "country,2024" does.
func (e *ExistingOutput) inferCSVColumns(samples []textreader.Sample, maxRecord int64) {
	defaultDelimiter := string(cmp.Or(format.OptionsForFileName(e.SampledFiles[0].GetName()).Delimiter, ','))
	specified := textreader.UserCSVOptions{
		Dialect:    textreader.Dialect{Format: textreader.CSV, Delimiter: defaultDelimiter, Quote: '"', MaxRecordBytes: maxRecord},
		HasSkip:    true,
		HasComment: true,
	}
	e.CSVDialect = textreader.DetectCSV(samples, specified)

	// If the evidence for the detected delimiter is weak, use the one that the file's name implies.
	first, _, _ := strings.Cut(string(samples[0].Text), "\n")
	isOneColumn := !strings.Contains(first, e.CSVDialect.Delimiter) && e.CSVDialect.Delimiter != textreader.WhitespaceDelimiter
	if isOneColumn || e.CSVDialect.AlternativeDelimiter == defaultDelimiter {
		specified.HasDelimiter = true
		e.CSVDialect = textreader.DetectCSV(samples, specified)
	}

	headed := *e.CSVDialect
	headed.Header = true
	names, _ := headed.ColumnNames(samples[0])
	for _, name := range names {
		e.Columns = append(e.Columns, &workpb.Column{Name: strings.ToValidUTF8(name, "\ufffd"), Type: nullType})
	}
}

func (e *ExistingOutput) inferJSONColumns(samples []textreader.Sample) {
	texts := make([][]byte, len(samples))
	for i, s := range samples {
		texts[i] = s.Text
	}
	columns, err := textreader.DetectJSON(false, texts...)
	if err != nil {
		e.UnparsableErr = fmt.Errorf("their text is not JSON: %w", err)
	}
	for _, c := range columns {
		if c.IsEmptyInSample {
			c.Type = nullType
		}
		if c.Source == textreader.SourceField {
			e.Columns = append(e.Columns, &workpb.Column{Name: c.Name, Type: c.Type})
		}
	}
}

// HasCertainFormat reports whether the existing files restrict what a program may add to the folder when the program's
// output format is unknown. They do if their own format is certain, from their names or their first bytes.
func (e *ExistingOutput) HasCertainFormat() bool {
	return FormatByExtension(e.SampledFiles[0].GetName()) == e.Format || formats.Lookup(e.Format).IsBinary()
}

// SchemaDigest returns a hash of the files' columns and delimiter.
func (e *ExistingOutput) SchemaDigest() []byte {
	hash := sha256.New()
	for _, c := range e.Columns {
		fmt.Fprintf(hash, "%q %s\n", c.GetName(), c.GetType())
	}
	if e.CSVDialect != nil {
		fmt.Fprint(hash, e.CSVDialect.Delimiter)
	}
	return hash.Sum(nil)
}

// IncompatibilityReason explains why the files of e and the files of other couldn't be read together as one table. Both
// must have the same format. It returns "" if there is no conflict.
func (e *ExistingOutput) IncompatibilityReason(other *ExistingOutput) string {
	ours := format.ColumnNames(e.Columns)
	theirs := format.ColumnNames(other.Columns)
	differ := fmt.Sprintf("they have the columns %.300s, and the result has %.300s", strings.Join(ours, ", "), strings.Join(theirs, ", "))

	switch {
	case other.UnparsableErr != nil && e.UnparsableErr == nil:
		return "they are " + formats.Lookup(e.Format).DisplayName + ", and the result is not"
	case len(ours) == 0 || len(theirs) == 0:
		return ""
	case e.CSVDialect != nil && len(ours) > 1 && len(theirs) > 1 && e.CSVDialect.Delimiter != other.CSVDialect.Delimiter:
		return fmt.Sprintf("their delimiter is %q, and the result's is %q", e.CSVDialect.Delimiter, other.CSVDialect.Delimiter)
	case e.CSVDialect != nil:
		byPosition := e.mayLackHeader() && other.mayLackHeader() && len(ours) == len(theirs)
		if byPosition || slices.Equal(ours, theirs) {
			return ""
		}
		return differ
	}

	// Other formats match columns by name. At least one column must be shared, and all shared ones must be compatible.
	for _, c := range e.Columns {
		if otherColumn := format.FindColumn(other.Columns, c.GetName()); otherColumn == nil {
			continue
		} else if !format.AreTypesCompatible(e.Format, c, otherColumn) {
			return fmt.Sprintf("the column %.60q is %.200s in the folder, but %.200s in the result", c.GetName(), c.GetType(), otherColumn.GetType())
		}
		differ = ""
	}
	return differ
}

func (e *ExistingOutput) mayLackHeader() bool {
	return !e.CSVDialect.Header || e.CSVDialect.IsHeaderUncertain
}
