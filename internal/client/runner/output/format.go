package output

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/source"
)

// Two formats are involved in a result that the client writes: the one that the user wants (Writer.Format), and the one
// in which the job delivers it. They are the same where possible, because the workers then encode the result in
// parallel and the client only copies bytes. Otherwise the job delivers Arrow records and the client encodes them, for
// example as a table for a terminal. NegotiateFormat chooses both formats before the job is submitted, and
// chooseOutputFormat checks the format that actually arrives.

// Values of Writer.Format.
const (
	CSV     = "csv"
	JSON    = "json"
	Parquet = "parquet"
	// Table is an aligned text table for people to read. The client draws it from the job's Arrow
	// records.
	Table = "table"
)

// Formats lists all values of Writer.Format.
func Formats() []string { return append(formats.Names(formats.IsWritableAsFile), Table) }

// FolderFormats lists the additional formats that NegotiateFormat accepts for a folder, such as csv.gz.
func FolderFormats() (names []string) {
	for _, name := range formats.Names(func(r *formats.Descriptor) bool { return r.CanWriteCompressed }) {
		names = append(names, name+".gz", name+".zst")
	}
	return append(append(names, formats.Names(formats.IsLakehouseTable)...), formats.Lookup(pb.Format_FORMAT_FILES).Name())
}

// FormatSupportsMetadata reports whether the writer's format can hold metadata beside the records.
func (w *Writer) FormatSupportsMetadata() bool {
	return formats.Lookup(parseFormat(w.Format)).SupportsMetadata
}

// canAppend reports whether rows can be appended to a finished file in the writer's format.
func (w *Writer) canAppend() bool {
	return w.Format != Table && !formats.Lookup(parseFormat(w.Format)).IsBinary()
}

// parseFormat converts a name such as "csv" to a pb.Format. It returns FORMAT_UNSPECIFIED for an unknown
// name.
func parseFormat(name string) pb.Format {
	number, _ := jobspec.ParseEnum(pb.Format(0).Descriptor(), name)
	return pb.Format(number)
}

// NegotiateFormat chooses w.Format for a new job, and records in spec which format the job must produce. Call it
// before the job is submitted. If the last stage is a Go function, the registry tells NegotiateFormat whether
// that function returns records or text.
func (w *Writer) NegotiateFormat(spec *pb.JobSpec, functions *function.Registry) error {
	if err := w.moveCompressionToSink(spec.GetSink().GetFiles()); err != nil {
		return err
	}

	// Handle the outputs that the workers write.
	if out := connectorspec.TraitsForSink(spec.GetSink()); out.CommitMode == connectorspec.CommitRows {
		if w.Format != "" {
			return rpc.Errorf(api.Invalid, "%s has no file format: leave out --output-format", out.DisplayName)
		}
		return nil
	}
	if formats.IsLakehouseTable(formats.Lookup(parseFormat(w.Format))) && spec.GetSink().GetFiles() == nil {
		return rpc.Errorf(api.Invalid, "--output-format %s writes a table: name it, as in -o FOLDER/ for Delta or -o iceberg://HOST/NAMESPACE/TABLE", w.Format)
	}
	if !jobspec.ResultGoesToClient(spec.GetSink()) {
		return w.negotiateSinkFormat(spec)
	}

	// --output-format takes precedence, then the output file's extension, and then the format in the spec.
	stages := jobspec.FlattenedStages(spec)
	last := stages[len(stages)-1]
	records := producesRecords(last, functions)
	switch {
	case w.file == nil:
	case records:
		w.Format = cmp.Or(w.Format, w.file.conversionFormat(pb.Format_FORMAT_ARROW))
	case last.GetColumns() != "":
		w.Format = cmp.Or(w.Format, w.file.conversionFormat(pb.Format_FORMAT_CSV))
	case w.defersFormatChoiceToJob(spec, last):
		spec.Sink = cmp.Or(spec.Sink, &pb.Sink{})
		spec.Sink.Extension = w.file.extension()
	default:
		w.Format = cmp.Or(w.Format, w.file.conversionFormat(last.GetCommandOptions().GetOutputFormat()))
	}
	w.Format = cmp.Or(w.Format, jobspec.EnumShortName(spec.GetSink().GetFormat()))

	w.parquetOptions = spec.GetSink().GetParquet()
	if w.parquetOptions != nil && w.Format != Parquet {
		return rpc.Errorf(api.Invalid, "%s", jobspec.ParquetOnlyOptionsMessage)
	}
	if spec.GetFollow() != nil {
		return w.negotiateStreamFormat(spec, last, records)
	}

	// If nothing has named a format, records become a table on a terminal, and CSV elsewhere.
	declaredCSV := stageWritesFormat(last, pb.Format_FORMAT_CSV) && last.GetColumns() != ""
	switch {
	case w.Format != "":
	case w.terminal != nil && (records || declaredCSV):
		w.Format = Table
	case records:
		w.Format = CSV
	default:
		return nil // no format is needed: the last stage's output is copied unchanged
	}
	SetJobFormat(spec, w.requiredJobFormat(last))

	// The planner refuses an incremental job that would add rows to a binary file, before any of the user's code runs.
	// It recognizes that file by the extension, so a result for standard output must have none.
	printsIncrement := spec.GetIncremental() && w.file == nil
	if spec.GetIncremental() && w.file != nil && !w.canAppend() {
		spec.Sink.Extension = jobspec.ArrowRecordsExtension
	}

	// Let the workers encode Parquet row groups, which the client only concatenates. Larger row groups than the default
	// need the rows of several batches, so the client encodes those itself.
	if w.Format == Parquet && w.parquetOptions.GetRowGroupSize() <= format.DefaultRowGroupRows && !printsIncrement {
		spec.Sink.Extension = jobspec.ParquetRowGroupsExtension
	} else {
		spec.Sink.Parquet = nil
	}
	return nil
}

// defersFormatChoiceToJob reports whether the job, rather than the client, should choose how to produce the output
// format. That is the case if the last stage is a program, and only the output file's extension asks for CSV or
// JSON. The program may already print that format.
func (w *Writer) defersFormatChoiceToJob(spec *pb.JobSpec, last *pb.Stage) bool {
	isChosen := w.Format != "" || spec.GetSink().GetFormat() != pb.Format_FORMAT_UNSPECIFIED
	return last.GetCommand() != "" && !isChosen && formats.Lookup(source.FormatByExtension(w.file.path)).SchemaSource == formats.InferredSchema
}

// moveCompressionToSink removes the compression suffix from w.Format, such as .gz from csv.gz. It sets that compression
// in the given file sink, which may be nil.
func (w *Writer) moveCompressionToSink(files *pb.FileSink) error {
	compression, plain := jobspec.CutCompressionSuffix(w.Format)
	name := files.GetName()
	if w.file != nil {
		name = w.file.path
	}

	switch named, _ := jobspec.CutCompressionSuffix(name); {
	case plain == w.Format, named == compression: // no suffix, or the file's name already implies it
	case files == nil || name != "":
		return rpc.Errorf(api.Invalid, "--output-format %s is for a folder of numbered files, such as -o out/: for other files, end the name in .%[1]s", w.Format)
	case cmp.Or(files.GetCompression(), compression) != compression:
		return rpc.Errorf(api.Invalid, "--output-format %s and --compression differ: keep one", w.Format)
	default:
		files.Compression = compression
	}
	w.Format = plain
	return nil
}

// negotiateSinkFormat is NegotiateFormat for a job whose workers write the output. It copies w.Format into
// spec.
func (w *Writer) negotiateSinkFormat(spec *pb.JobSpec) error {
	if w.Format == Table {
		return rpc.Errorf(api.Invalid, "--output-format table is for terminals; for a folder, use one of %s", strings.Join(formats.Names(formats.IsWritableAsFile), ", "))
	}
	if w.Format != "" {
		SetJobFormat(spec, parseFormat(w.Format))
	}
	return nil
}

// negotiateStreamFormat is NegotiateFormat for a streaming job. A stream needs a format that can be written record by
// record. The parameter records says whether the last stage produces records with columns.
func (w *Writer) negotiateStreamFormat(spec *pb.JobSpec, last *pb.Stage, records bool) error {
	switch {
	case w.Format != "":
	// Without declared columns, keep JSON, because a CSV header would need the columns in advance.
	case stageWritesFormat(last, pb.Format_FORMAT_JSON) && last.GetColumns() == "":
		w.Format = JSON
	case records || stageWritesFormat(last, pb.Format_FORMAT_CSV):
		w.Format = CSV
	case stageWritesFormat(last, pb.Format_FORMAT_JSON):
		w.Format = JSON
	}

	if err := w.CheckStreamFormat(); err != nil {
		return err
	}
	SetJobFormat(spec, parseFormat(w.Format))
	return nil
}

// CheckStreamFormat returns an error if w.Format can't be written record by record.
func (w *Writer) CheckStreamFormat() error {
	format := parseFormat(w.Format)
	if w.Format == Table || formats.Lookup(format).IsBinary() && format != pb.Format_FORMAT_ARROW {
		usable := formats.Names(func(r *formats.Descriptor) bool { return r.IsText || r.ID == pb.Format_FORMAT_ARROW })
		return rpc.Errorf(api.Invalid, "--output-format %s needs a complete result, but a stream prints records as they come: use %s, or write files with -o FOLDER/", w.Format, usable.JoinWithOr())
	}
	return nil
}

// SetJobFormat sets the format of a job's result in its spec.
func SetJobFormat(spec *pb.JobSpec, format pb.Format) {
	if spec.Sink == nil {
		spec.Sink = &pb.Sink{}
	}
	spec.Sink.Format = format
}

// requiredJobFormat returns the format in which the job must deliver its result. That format is Arrow if
// the client has to encode the records itself.
func (w *Writer) requiredJobFormat(last *pb.Stage) pb.Format {
	// The client writes the CSV if the columns aren't known in advance, or if the dialect isn't the
	// default. Workers can't handle these two cases.
	unknownColumns := stageWritesFormat(last, pb.Format_FORMAT_ARROW) || last.GetPython() != ""
	clientCSV := w.Format == CSV && (unknownColumns || w.file.encoderOptions().Delimiter != 0 || w.CSV != CSVDialect{})
	if w.Format == Table || !formats.Lookup(parseFormat(w.Format)).IsPipeable || clientCSV {
		return pb.Format_FORMAT_ARROW
	}
	return parseFormat(w.Format)
}

// chooseOutputFormat returns the format in which to write a result, given the format that the job has
// produced. An empty format means that the bytes are copied unchanged. It returns an error if the result
// can't be converted to the requested format.
func (w *Writer) chooseOutputFormat(produced pb.Format) (string, error) {
	format := w.Format
	if w.file != nil && format == "" {
		format = w.file.conversionFormat(produced)
	}

	isCSV := produced == pb.Format_FORMAT_CSV
	switch {
	case produced == pb.Format_FORMAT_ARROW:
		return cmp.Or(format, w.defaultRecordFormat()), nil
	case isCSV && w.file.encoderOptions().Delimiter != 0:
		return "", fmt.Errorf("the job's result is comma-separated: use .csv instead of %s", w.file.extension())
	// A table needs Arrow records, so a CSV result stays CSV.
	case isCSV && (format == "" || format == Table):
		return CSV, nil
	case format != "" && format != jobspec.EnumShortName(produced):
		return "", fmt.Errorf("the job's result is %s and can't be written as %s: use the job's format, or submit it again with another --output-format",
			cmp.Or(jobspec.EnumShortName(produced), "bytes"), format)
	}
	return format, nil
}

func (w *Writer) defaultRecordFormat() string {
	if w.terminal != nil {
		return Table
	}
	return CSV
}

// producesRecords reports whether a stage produces records with columns rather than text.
func producesRecords(stage *pb.Stage, functions *function.Registry) bool {
	switch p := stage.GetProcessor().(type) {
	case *pb.Stage_Sql, *pb.Stage_Python:
		return true
	case *pb.Stage_Command:
		return stageWritesFormat(stage, pb.Format_FORMAT_ARROW)
	case *pb.Stage_Function:
		info, ok := functions.Lookup(p.Function)
		return ok && len(info.ResultColumns) > 0
	}
	return false
}

// stageWritesFormat reports whether a stage is a program or a Python function whose output has the
// given format.
func stageWritesFormat(stage *pb.Stage, format pb.Format) bool {
	switch {
	case stage.GetPython() != "" && stage.GetPythonOptions().GetBatches():
		return format == pb.Format_FORMAT_ARROW
	case stage.GetPython() != "":
		return format == pb.Format_FORMAT_JSON
	case stage.GetCommand() == "":
		return false
	case stage.GetCommandOptions().GetWarm():
		return format == pb.Format_FORMAT_ARROW
	}
	return format == stage.GetCommandOptions().GetOutputFormat()
}
