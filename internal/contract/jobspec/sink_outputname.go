package jobspec

import (
	"cmp"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/placeholder"
)

// By default, the files in an output folder are numbered. A job can instead name them with a pattern such as
// {dir}/{stem}.txt, in one of three modes:
//
//  - HasFilePerRecord: the output format is "files", and each record of the result becomes a file.
//  - FilePerInvocationStage: a program runs once per record, and each invocation gets an output file.
//  - HasFilePerInput: otherwise, each input file gets an output file.
//
// An item is the invocation or the input file of the last two modes. This file determines a job's mode, and validates
// the names, extensions and compression of output files.

// DefaultRecordFilePattern is the default name pattern when each record becomes a file. It takes the file's name from
// the record's "path" column.
const DefaultRecordFilePattern = "{dir}/{name}"

// HasFilePerRecord reports whether each record of the result becomes a file.
func HasFilePerRecord(spec *pb.JobSpec) bool {
	return spec.GetSink().GetFormat() == pb.Format_FORMAT_FILES
}

// OutputNamePattern returns the pattern that names a job's output files; "" if they are numbered.
func OutputNamePattern(spec *pb.JobSpec) string {
	if HasFilePerRecord(spec) {
		return cmp.Or(spec.GetSink().GetFiles().GetName(), DefaultRecordFilePattern)
	}
	return PerItemOutputPattern(spec)
}

// PerItemOutputPattern returns the name pattern of a job that writes one output file per item, where an item is an
// input file or an invocation of a program. For other jobs it returns "".
func PerItemOutputPattern(spec *pb.JobSpec) string {
	if HasFilePerRecord(spec) {
		return ""
	}
	return spec.GetSink().GetFiles().GetName()
}

// FilePerInvocationStage returns the stage that produces one output file per invocation of its program. This is the
// last stage whose program runs once per record. It returns nil if the job names its output files after its input
// files, or doesn't name them at all.
func FilePerInvocationStage(spec *pb.JobSpec) *pb.Stage {
	if PerItemOutputPattern(spec) == "" {
		return nil
	}
	for _, s := range slices.Backward(spec.GetStages()) {
		getsFiles := readsSource(spec, s) && spec.GetSource().GetFormat() == pb.Format_FORMAT_FILES
		if StageInvocationMode(spec, s) == InvokePerRecord && !getsFiles {
			return s
		}
	}
	return nil
}

// OutputsUseItemNumber reports whether the placeholder {#} occurs in the FilePerInvocationStage's command or in its
// outputs' names.
func OutputsUseItemNumber(spec *pb.JobSpec) bool {
	return hasItemNumberPlaceholder(spec.GetSink().GetFiles().GetName()) ||
		hasItemNumberPlaceholder(FilePerInvocationStage(spec).GetCommand())
}

func hasItemNumberPlaceholder(text string) bool {
	return slices.Contains(placeholder.FindItemPlaceholders(text), "{#}")
}

// HasFilePerInput reports whether each of a job's input files gets an output file.
func HasFilePerInput(spec *pb.JobSpec) bool {
	return PerItemOutputPattern(spec) != "" && FilePerInvocationStage(spec) == nil
}

// SkipsExistingOutputs reports whether a job skips each input file or invocation whose output file already exists.
func SkipsExistingOutputs(spec *pb.JobSpec) bool {
	return SinkIfExists(spec.GetSink()) == pb.IfExists_IF_EXISTS_SKIP_EXISTING
}

// PublishesOutputsPerItem reports whether a job makes only the named outputs that are missing, and puts each in place
// as soon as it is written. An incremental job does that if its planner can name the outputs from the source alone.
func PublishesOutputsPerItem(spec *pb.JobSpec) bool {
	namesSource := HasFilePerInput(spec) || FilePerInvocationStage(spec) != nil && readsSource(spec, FilePerInvocationStage(spec))
	continuesEarlierRuns := spec.GetIncremental() && !ResetsBookmark(spec)
	return SkipsExistingOutputs(spec) || continuesEarlierRuns && namesSource
}

// CutCompressionSuffix returns the compression that a file's extension indicates, and the name
// without that extension.
func CutCompressionSuffix(name string) (pb.Compression, string) {
	ext := path.Ext(name)
	rest := strings.TrimSuffix(name, ext)
	switch strings.ToLower(ext) {
	case ".gz", ".gzip":
		return pb.Compression_COMPRESSION_GZIP, rest
	case ".zst", ".zstd":
		return pb.Compression_COMPRESSION_ZSTD, rest
	case ".bz2":
		return pb.Compression_COMPRESSION_BZIP2, rest
	case ".xz":
		return pb.Compression_COMPRESSION_XZ, rest
	}
	return pb.Compression_COMPRESSION_UNSPECIFIED, name
}

// checkOutputNamePattern checks the pattern in sink.files.name. Column names in the pattern are checked later, by the
// planner.
func (c *specChecker) checkOutputNamePattern(spec *pb.JobSpec, name string) {
	if HasFilePerInput(spec) {
		c.addPlaceholderError("sink.files.name", placeholder.ItemSchema{ItemsAreFiles: true}.CheckOutputName(name))
		if runsAgain := SkipsExistingOutputs(spec) || spec.GetIncremental(); runsAgain && hasItemNumberPlaceholder(name) {
			c.addError("sink.files.name", "has {#}, but a file's number changes when others are added",
				"name the output after its file, as in {dir}/{stem}.txt")
		}
	}

	isOfLaterStep := FilePerInvocationStage(spec) != nil && !readsSource(spec, FilePerInvocationStage(spec))
	if isOfLaterStep && SkipsExistingOutputs(spec) && hasItemNumberPlaceholder(name) {
		c.addError("sink.files.name", "has {#}, but an item's number changes when an earlier step gives more records",
			"name the output after its item, as in {}.txt")
	}

	// Expand the pattern with sample values, to check that it names a file inside the output folder.
	sample := placeholder.ColumnNames(nil).ExpandOutputName(name,
		placeholder.Values{WholeItem: []string{"dir/name.ext"}, OutputPath: "out"})
	if !filepath.IsLocal(sample) || sample == "." || strings.HasSuffix(name, "/") || strings.ContainsRune(name, 0) {
		c.addError("sink.files.name", "is "+quoteTruncated(name), "the name of a file below the output folder, such as {dir}/{stem}.txt")
	}
}

// checkNamedOutputs checks the options for naming output files. With sink.files.name, each output file must come from
// exactly one input file or one invocation of a program.
func (c *specChecker) checkNamedOutputs(spec *pb.JobSpec) {
	files := spec.GetSink().GetFiles()
	source := spec.GetSource()
	batch := spec.GetBatch()
	c.checkOutputFileFormat(files)
	if HasFilePerRecord(spec) {
		c.checkFilePerRecordOutput(spec)
	}
	if PerItemOutputPattern(spec) == "" {
		return
	}

	c.checkOutputNamePattern(spec, files.GetName())
	hasFiles := newFieldContext(spec).readsFiles() && !slices.Contains(source.GetFiles(), "-")
	if HasFilePerInput(spec) && !hasFiles {
		c.addError("sink.files.name", "names files after their inputs, but the input is not a file",
			"name input files, or run a program with --each-line")
	}

	conflicting := append(batchSizeFields(batch),
		fieldPresence{"batch.files", batch.GetFiles() > 1}, fieldPresence{"sink.files.single", files.GetSingle()})
	for _, other := range conflicting {
		c.checkMutuallyExclusive("keep one, because each named output file comes from exactly one item", other,
			fieldPresence{"sink.files.name", true})
	}
}

// checkFilePerRecordOutput checks a job whose output format is "files".
func (c *specChecker) checkFilePerRecordOutput(spec *pb.JobSpec) {
	files := spec.GetSink().GetFiles()
	if files == nil {
		c.addError("sink.format", "is files, which needs a folder", "name one, such as out/")
	}
	c.checkOutputNamePattern(spec, OutputNamePattern(spec))
	if hasItemNumberPlaceholder(files.GetName()) {
		c.addError("sink.files.name", "has {#}, but records have no numbers", "name the files after a column, as in {id}.png")
	}
	if SkipsExistingOutputs(spec) {
		c.addError("sink.files.if_exists", "can't skip existing files with sink.format files, because the names depend on the result",
			"use --incremental")
	}

	for _, option := range []fieldPresence{
		{"follow", spec.GetFollow() != nil}, {"sink.parquet", spec.GetSink().GetParquet() != nil},
		{"sink.files.single", files.GetSingle()}, {"sink.files.partition_by", len(files.GetPartitionBy()) > 0},
		{"sink.files.extension", files.GetExtension() != ""}, {"sink.files.compression", files.GetCompression() != 0},
	} {
		if option.isSet {
			c.addError(option.path, "can't be used with sink.format files",
				"leave it out; a name such as {label}/{stem}.png sets folders and extensions")
		}
	}
}

// ParquetRowGroupsExtension is the sink.extension by which a client requests its result as Parquet row groups.
const ParquetRowGroupsExtension = ".parquet"

// WantsParquetRowGroups reports whether workers encode the row groups of a Parquet file that the client joins.
func WantsParquetRowGroups(to *pb.Sink) bool {
	return to.GetExtension() == ParquetRowGroupsExtension && to.GetFormat() == pb.Format_FORMAT_ARROW
}

// ArrowRecordsExtension is the sink.extension by which the client of an incremental job says that it encodes Arrow
// records as one file that can't be appended to.
const ArrowRecordsExtension = ".arrow"

// SavesNonAppendableFile reports whether the client of an incremental job saves the result in a file to which later
// runs can't add rows.
func SavesNonAppendableFile(to *pb.Sink) bool {
	return WantsParquetRowGroups(to) || to.GetExtension() == ArrowRecordsExtension
}

// ParquetOnlyOptionsMessage is the error of a job that has options for Parquet, but writes another format.
const ParquetOnlyOptionsMessage = "--compression and --row-group-size are for Parquet output (-o out.parquet, or --output-format parquet). " +
	"To compress text, use a name such as -o out.csv.gz or -o 'out/*.csv.zst'. The input's compression is detected, or set with --input-compression"

// CompressionSuffix returns the file extension for a compression. It returns "" for no compression, and for a
// compression that Millrace can't write.
func CompressionSuffix(c pb.Compression) string {
	return map[pb.Compression]string{pb.Compression_COMPRESSION_GZIP: ".gz", pb.Compression_COMPRESSION_ZSTD: ".zst"}[c]
}

// IsValidFileExtension reports whether a string, such as ".csv.gz", is a valid extension for numbered output files.
func IsValidFileExtension(text string) bool {
	const maxBytes = 32
	isOdd := func(c rune) bool { return c != '.' && !unicode.IsLetter(c) && !unicode.IsDigit(c) }
	return strings.HasPrefix(text, ".") && !strings.HasSuffix(text, ".") && len(text) <= maxBytes && !strings.ContainsFunc(text, isOdd)
}

// checkOutputFileFormat checks the options that choose the format and the compression of a folder's files.
func (c *specChecker) checkOutputFileFormat(files *pb.FileSink) {
	ext := files.GetExtension()
	compression := files.GetCompression()
	if ext != "" && !IsValidFileExtension(ext) {
		c.addError("sink.files.extension", "is "+quoteTruncated(ext), "an extension with its dot, such as .csv.gz")
	}
	if IsInputOnlyCompression(compression) {
		c.addError("sink.files.compression", "is "+EnumShortName(compression)+", which is only for input", "gzip, zstd or none")
	}

	if f := files.GetDefaultFormat(); formats.Lookup(f).IsInputOnly {
		c.addError("sink.files.default_format", "is "+EnumShortName(f)+", which is only for input",
			formats.Names(formats.IsWritableAsFile).JoinWithOr())
	} else if formats.IsLakehouseTable(formats.Lookup(f)) {
		c.addError("sink.files.default_format", "is "+EnumShortName(f)+", which only sink.format can be",
			formats.Names(formats.IsWritableAsFile).JoinWithOr())
	}

	for _, other := range []fieldPresence{{"sink.files.extension", ext != ""}, {"sink.files.compression", compression != 0}} {
		c.checkMutuallyExclusive("keep one; a name such as {stem}.csv.gz sets the format and the compression", other,
			fieldPresence{"sink.files.name", files.GetName() != ""})
	}
}
