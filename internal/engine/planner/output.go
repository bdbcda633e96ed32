package planner

import (
	"cmp"
	"context"
	"errors"
	"path"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides the format, extension and compression of the files that a job writes to a folder. Options that the
// job specifies come first. Otherwise new files match those already in the folder, so that it stays readable as one
// table, and only then do defaults apply. An option that contradicts the existing files is an error.

// inspectOutputFolder inspects the output folder. If the job adds to existing files, the job takes over their partition
// columns.
func (p *planner) inspectOutputFolder(ctx context.Context) (err error) {
	files := p.spec.GetSink().GetFiles()
	if files == nil {
		return nil
	}

	if to, isTable := p.outputSink.(sink.LakehouseTable); isTable {
		err = p.inspectOutputTable(ctx, to)
	} else {
		namedFormat := cmp.Or(p.spec.GetSink().GetFormat(), source.OutputFormatByExtension(files.GetExtension()))
		p.existingOutput, err = p.outputSink.(sink.OutputFolder).InspectExistingFiles(ctx, namedFormat)
	}
	if err != nil {
		return err
	}

	if p.existingOutput != nil {
		if err := p.adoptExistingPartitioning(); err != nil {
			return err
		}
	}
	if files.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS && len(p.spec.GetSink().GetFiles().GetPartitionBy()) == 0 {
		return processor.Fatal("the output folder %s has no partitions to replace: name their columns with the job's sink.files.partition_by", files.GetFolder())
	}
	return nil
}

// adoptExistingPartitioning makes the job partition its output by the same columns as the existing files.
func (p *planner) adoptExistingPartitioning() error {
	files := p.spec.GetSink().GetFiles()
	existing := p.existingOutput.PartitionBy
	how := sink.FormatPartitioning(existing, nil)
	switch own := files.GetPartitionBy(); {
	case len(own) > 0 && !slices.EqualFunc(own, existing, sqlname.Equal):
		return format.SchemaMismatchError("they are %s; leave out --partition-by", how)
	case len(existing) > 0 && files.GetSingle():
		return format.SchemaMismatchError("they are %s; leave out --single", how)
	}
	p.makeSpecMutable()
	p.spec.Sink.Files.PartitionBy = existing
	return nil
}

// refineOutputNotEmptyError adapts the advice in an "output is not empty" error to the job and to the output's content.
// For example, if the user repeats a run that has --store, appending is bad advice, because it would add the earlier
// records again.
func (p *planner) refineOutputNotEmptyError(ctx context.Context, err error) error {
	failed, ok := errors.AsType[*processor.Failure](err)
	if !ok {
		return err
	}
	mayRepeat := p.deps.IsResumable && len(p.spec.GetSource().GetFiles()) > 0
	if mayRepeat && (note.TableNotEmpty.Caused(failed.Detail) || note.DeltaNotEmpty.Caused(failed.Detail)) {
		return processor.FailWithNote(failed.Class, note.OutputOfEarlierRun.New("output", jobspec.OutputDisplayName(p.spec.GetSink())))
	}

	n := note.OutputNotEmpty.FindIn(failed.Detail.GetNotes())
	if n == nil {
		return err
	}

	folder := n.GetValues()["folder"]
	existing, refused := source.OutputSurvey{Roots: p.deps.DataRoots, Folder: folder, IsAppending: true}.InspectFolder(ctx)
	switch other, ok := errors.AsType[*processor.Failure](refused); {
	case ok && note.OutputManaged.Caused(other.Detail):
		return refused
	case existing != nil && len(existing.PartitionBy) > 0 && p.spec.GetSink().GetFiles().GetName() == "":
		n = note.OutputHasPartitions.New("folder", folder, "held", n.GetValues()["held"])
	case existing != nil && mayRepeat:
		n = note.OutputOfEarlierRun.New("output", "the output folder "+folder)
	}
	return processor.FailWithNote(failed.Class, n)
}

// planResultFormat returns the format of the result. For a folder, it also puts the files' encoding and extension
// into the plan.
func (b *stageBuilder) planResultFormat(ctx context.Context) (pb.Format, error) {
	if b.plan.GetOutputTable() != nil {
		return pb.Format_FORMAT_PARQUET, b.planOutputTable(ctx)
	}

	sinkSpec := b.spec.GetSink()
	want := cmp.Or(sinkSpec.GetFormat(), b.lastOutput.format)
	if b.existingOutput != nil && want == pb.Format_FORMAT_LINES && !b.existingOutput.HasCertainFormat() {
		b.existingOutput = nil
	}
	if sinkSpec.GetFiles() != nil {
		want = cmp.Or(sinkSpec.GetFormat(), b.defaultOutputFormat())
	}
	if sinkSpec.GetParquet() != nil && want != pb.Format_FORMAT_PARQUET && !jobspec.WantsParquetRowGroups(sinkSpec) {
		return 0, processor.Fatal("%s", jobspec.ParquetOnlyOptionsMessage)
	}
	if sinkSpec.GetFiles() == nil {
		return want, nil
	}

	if err := b.checkOutputFormat(want); err != nil {
		return 0, err
	}
	if lake, others := b.inspectSiblingPartitions(ctx, want); others != nil {
		return want, b.planPartitionFiles(ctx, want, lake, others)
	}
	return want, b.planOutputFiles(ctx, want)
}

// defaultOutputFormat returns the format of a folder's new files, if the job names no format. A program's lines are
// written unchanged in any text format.
func (b *stageBuilder) defaultOutputFormat() pb.Format {
	files := b.spec.GetSink().GetFiles()
	namedFormat := source.OutputFormatByExtension(files.GetExtension())
	if b.existingOutput != nil {
		namedFormat = cmp.Or(namedFormat, b.existingOutput.Format)
	}
	switch {
	case b.lastOutput.format == pb.Format_FORMAT_LINES && formats.Lookup(namedFormat).IsText:
		return b.lastOutput.format
	case namedFormat != pb.Format_FORMAT_UNSPECIFIED:
		return namedFormat
	case b.endsWithUndeclaredJSON(): // any other format would need the columns
		return pb.Format_FORMAT_JSON
	case b.lastOutput.format != pb.Format_FORMAT_ARROW:
		return cmp.Or(files.GetDefaultFormat(), b.lastOutput.format)
	}

	// The result is records. Use the format in the output's name, if any, and otherwise follow the input's format.
	if f := source.OutputFormatByExtension(cmp.Or(files.GetName(), location.Clean(files.GetFolder()))); formats.Lookup(f).HasColumns() {
		return f
	}
	switch f := cmp.Or(files.GetDefaultFormat(), b.plan.GetFormat()); {
	case f == pb.Format_FORMAT_LINES:
		return cmp.Or(files.GetDefaultFormat(), pb.Format_FORMAT_CSV)
	case formats.Lookup(f).IsInputOnly && source.OutputFormatByExtension(files.GetName()) == pb.Format_FORMAT_LINES:
		return pb.Format_FORMAT_LINES
	case formats.Lookup(f).IsInputOnly, b.source.isConnectorOnly() && files.GetDefaultFormat() == pb.Format_FORMAT_UNSPECIFIED:
		return pb.Format_FORMAT_PARQUET
	case f == pb.Format_FORMAT_WEBDATASET: // don't default to WebDataset: few results have the form of samples
		return cmp.Or(files.GetDefaultFormat(), pb.Format_FORMAT_PARQUET)
	default:
		return f
	}
}

// writesTextUnchanged reports whether the files get the last stage's text unchanged.
func (b *stageBuilder) writesTextUnchanged(want pb.Format) bool {
	unchanged := want == b.lastOutput.format || want == pb.Format_FORMAT_LINES
	return b.lastOutput.isText() && unchanged && len(b.spec.GetSink().GetFiles().GetPartitionBy()) == 0
}

// isFormatCompatible reports whether files of one format can hold a result of another format. A program's lines fit any
// text format.
func (b *stageBuilder) isFormatCompatible(file, result pb.Format) bool {
	return file == result || result == pb.Format_FORMAT_LINES && b.writesTextUnchanged(result) && formats.Lookup(file).IsText
}

// checkOutputFormat refuses a result format that contradicts the extension of the new files, or the format of the
// folder's existing files.
func (b *stageBuilder) checkOutputFormat(want pb.Format) error {
	files := b.spec.GetSink().GetFiles()
	namedFormat := cmp.Or(source.OutputFormatByExtension(files.GetExtension()), want)
	switch unwritable := source.UnwritableExtension(files.GetName() + files.GetExtension()); {
	// Only records can't be written in such a format. A program may write any format itself.
	case unwritable != "" && b.lastOutput.format == pb.Format_FORMAT_ARROW:
		return processor.Fatal("records can't be written as %s: end the files' names in %s", unwritable, formats.Extensions(formats.WritesColumns).JoinWithOr())
	case !b.isFormatCompatible(namedFormat, want):
		return processor.Fatal("files that are named *%s can't be %s: leave out the job's sink.format", files.GetExtension(), formats.Lookup(want).DisplayName)
	case b.existingOutput == nil:
	case b.existingOutput.UnparsableErr != nil && !b.writesTextUnchanged(want):
		return format.SchemaMismatchError("Millrace can't write such files (%v); convert them", b.existingOutput.UnparsableErr)
	case !b.isFormatCompatible(b.existingOutput.Format, namedFormat):
		return format.SchemaMismatchError("they are %s, such as %s, and the job asks for %s; name no format",
			formats.Lookup(b.existingOutput.Format).DisplayName, b.existingOutput.SampledFiles[0].GetName(),
			formats.Lookup(namedFormat).DisplayName)
	}
	return nil
}

// planOutputFiles decides how the folder's new files are written and named.
func (b *stageBuilder) planOutputFiles(ctx context.Context, want pb.Format) (err error) {
	sinkSpec := b.spec.GetSink()
	step := &workpb.EncodeStep{
		Format:      want,
		Header:      want == pb.Format_FORMAT_CSV,
		PartitionBy: sinkSpec.GetFiles().GetPartitionBy(),
		Parquet:     sinkSpec.GetParquet(),
	}
	b.plan.FileEncoding = step

	name := sinkSpec.GetFiles().GetName()
	if name == "" {
		if name, err = b.applyOutputCompression(step, b.partFileExtension(want)); err != nil {
			return err
		}
		b.plan.PartExtension = name
	}

	byName := format.OptionsForFileName(name)
	step.Delimiter = uint32(byName.Delimiter)
	step.ArrowFile = byName.UseArrowFileFormat && want == pb.Format_FORMAT_ARROW

	if b.writesTextUnchanged(want) && b.mustReencodeText(step) {
		if err := b.convertToRecords(ctx, nil); err != nil {
			return err
		}
	}
	// The conversion above changes the result of writesTextUnchanged.
	if b.existingOutput == nil || b.writesTextUnchanged(want) {
		return nil
	}
	return b.conformResultToExistingFiles(ctx, step)
}

// mustReencodeText reports whether a program's CSV or JSON must be converted to records, so that it can be written
// with the columns or the delimiter of the output's existing files. If the text is not converted, the commit
// checks it.
func (b *stageBuilder) mustReencodeText(step *workpb.EncodeStep) bool {
	isInExistingFiles := func(c *workpb.Column) bool {
		return b.existingOutput != nil && format.FindColumn(b.existingOutput.Columns, c.GetName()) != nil
	}
	sharesColumns := slices.ContainsFunc(b.lastOutput.columns, isInExistingFiles)
	// A retry must match the batches that the earlier plan has written.
	if b.job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED {
		sharesColumns = b.previousPlan.GetFileEncoding().GetExisting() != nil
	}
	isDeclared := b.lastOutput.isProgramCSVOrJSON() && len(b.lastOutput.columns) > 0 && step.GetFormat() == b.lastOutput.format
	needsRecords := b.spec.GetFollow() != nil || step.GetDelimiter() != 0 || sharesColumns
	return isDeclared && needsRecords
}

// partFileExtension returns the extension for the output's numbered files. It uses the first of these that is
// available: the extension that the job sets, that of the folder's existing files, the one in the folder's own name,
// and the format's default. So a pattern that matches the old files also matches the new ones.
func (b *stageBuilder) partFileExtension(want pb.Format) string {
	files := b.spec.GetSink().GetFiles()
	exampleName := location.Clean(files.GetFolder())
	if b.existingOutput != nil {
		exampleName = b.existingOutput.SampledFiles[0].GetName()
	}

	_, plain := jobspec.CutCompressionSuffix(exampleName)
	ext := path.Ext(plain)
	suffix := exampleName[len(plain):]
	switch codec := path.Ext(strings.TrimSuffix(plain, ext)); {
	case files.GetExtension() != "":
		return files.GetExtension()
	case !b.isFormatCompatible(source.OutputFormatByExtension(exampleName), want):
		ext = cmp.Or(formats.Lookup(want).PartFileExtension, ".txt")
	// Keep the codec in the name if the existing files have it there, as in Spark's .snappy.parquet.
	case b.existingOutput != nil && want == pb.Format_FORMAT_PARQUET && slices.Contains([]string{".snappy", ".zstd", ".gz"}, codec):
		ext = codec + ext
	}
	return ext + suffix
}

// applyOutputCompression chooses the compression, which must match the folder's existing files. It returns the
// extension for that compression.
func (b *stageBuilder) applyOutputCompression(step *workpb.EncodeStep, ext string) (string, error) {
	files := b.spec.GetSink().GetFiles()
	formatInfo := formats.Lookup(step.GetFormat())
	named, plain := jobspec.CutCompressionSuffix(ext)
	compression := files.GetCompression()
	if formatInfo.ID == pb.Format_FORMAT_PARQUET && named == pb.Compression_COMPRESSION_UNSPECIFIED {
		return ext, b.applyParquetCodec(step)
	}

	if files.GetExtension() != "" {
		compression = cmp.Or(named, pb.Compression_COMPRESSION_NONE)
		if cmp.Or(files.GetCompression(), compression) != compression {
			return "", processor.Fatal("the name *%s and the job's compression, %s, differ: keep one", ext, jobspec.EnumShortName(files.GetCompression()))
		}
	}

	compression = cmp.Or(compression, named)
	has := func(f *workpb.Fragment) bool { return f.GetCompression() == compression }
	needsProgram := jobspec.IsInputOnlyCompression(compression) && !b.writesTextUnchanged(formatInfo.ID)
	switch {
	case compression == pb.Compression_COMPRESSION_UNSPECIFIED:
	case b.existingOutput != nil && !slices.ContainsFunc(b.existingOutput.SampledFiles, has):
		return "", errCompressionMismatch(jobspec.EnumShortName(b.existingOutput.SampledFiles[0].GetCompression()), jobspec.EnumShortName(compression))
	case needsProgram, jobspec.IsCompressed(compression) && !formatInfo.CanWriteCompressed:
		return "", processor.Fatal("Millrace can't compress files of %s by %s: choose another compression, name or folder", formatInfo.DisplayName, jobspec.EnumShortName(compression))
	case compression != named:
		return plain + jobspec.CompressionSuffix(compression), nil
	}
	return ext, nil
}

// applyParquetCodec is like applyOutputCompression, but for Parquet, whose compression is inside the file.
func (b *stageBuilder) applyParquetCodec(step *workpb.EncodeStep) error {
	number, _ := jobspec.ParseEnum(pb.ParquetCodec(0).Descriptor(), jobspec.EnumShortName(b.spec.GetSink().GetFiles().GetCompression()))
	own := cmp.Or(pb.ParquetCodec(number), step.GetParquet().GetCompression())
	if cmp.Or(step.GetParquet().GetCompression(), own) != own {
		return processor.Fatal("sink.files.compression and sink.parquet.compression differ: keep one")
	}
	if b.existingOutput != nil {
		own = cmp.Or(own, b.existingOutput.ParquetCodec)
		if cmp.Or(b.existingOutput.ParquetCodec, own) != own {
			return errCompressionMismatch(jobspec.EnumShortName(b.existingOutput.ParquetCodec), jobspec.EnumShortName(own))
		}
	}
	if own != step.GetParquet().GetCompression() {
		step.Parquet = &pb.ParquetOptions{Compression: own, RowGroupSize: step.GetParquet().GetRowGroupSize()}
	}
	return nil
}

func errCompressionMismatch(existing, own string) error {
	return format.SchemaMismatchError("their compression is %s, and the job asks for %s; name no compression", existing, own)
}

// makeSpecMutable copies p.spec, so that the planner can change it. The stages are not copied, because they are
// identified by their pointers.
func (p *planner) makeSpecMutable() {
	stages := p.spec.Stages
	p.spec = proto.CloneOf(p.spec)
	p.spec.Stages = stages
}
