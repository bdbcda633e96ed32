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

// look inspects the output folder. If the job adds to existing files, the job takes over their partition columns.
func (p *planner) look(ctx context.Context) (err error) {
	files := p.spec.GetSink().GetFiles()
	if files == nil {
		return nil
	}
	if to, isTable := p.output.(sink.TableTarget); isTable {
		err = p.lookAtTable(ctx, to)
	} else {
		p.held, err = p.output.(sink.FileTarget).Look(ctx, cmp.Or(p.spec.GetSink().GetFormat(), source.FormatWritten(files.GetExtension())))
	}
	if err != nil {
		return err
	}
	if p.held != nil {
		if err := p.takePartitions(); err != nil {
			return err
		}
	}
	if files.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS && len(p.spec.GetSink().GetFiles().GetPartitionBy()) == 0 {
		return processor.Fatal("the output folder %s has no partitions to replace: name their columns with the job's sink.files.partition_by", files.GetFolder())
	}
	return nil
}

func (p *planner) takePartitions() error {
	files := p.spec.GetSink().GetFiles()
	theirs := p.held.PartitionBy
	how := sink.Partitioning(theirs, nil)
	switch own := files.GetPartitionBy(); {
	case len(own) > 0 && !slices.EqualFunc(own, theirs, sqlname.Equal):
		return format.Misfit("they are %s; leave out --partition-by", how)
	case len(theirs) > 0 && files.GetSingle():
		return format.Misfit("they are %s; leave out --single", how)
	}
	p.copySpec()
	p.spec.Sink.Files.PartitionBy = theirs
	return nil
}

// adviseOnOutput adapts the advice in an "output is not empty" error to the job and to the output's content. For
// example, if the user repeats a run that has --store, appending is bad advice, because it would add the earlier
// records again.
func (p *planner) adviseOnOutput(ctx context.Context, err error) error {
	failed, ok := errors.AsType[*processor.Failure](err)
	if !ok {
		return err
	}
	mayRepeat := p.deps.Resumable && len(p.spec.GetSource().GetFiles()) > 0
	if mayRepeat && (note.TableNotEmpty.Caused(failed.Detail) || note.DeltaNotEmpty.Caused(failed.Detail)) {
		return processor.FailWith(failed.Class, note.OutputOfEarlierRun.New("output", jobspec.Destination(p.spec.GetSink())))
	}
	n := note.OutputNotEmpty.In(failed.Detail.GetNotes())
	if n == nil {
		return err
	}
	folder := n.GetValues()["folder"]
	held, refused := source.Survey{Roots: p.deps.Roots, Folder: folder, Adds: true}.Look(ctx)
	switch other, ok := errors.AsType[*processor.Failure](refused); {
	case ok && note.OutputManaged.Caused(other.Detail):
		return refused
	case held != nil && len(held.PartitionBy) > 0 && p.spec.GetSink().GetFiles().GetName() == "":
		n = note.OutputHasPartitions.New("folder", folder, "held", n.GetValues()["held"])
	case held != nil && mayRepeat:
		n = note.OutputOfEarlierRun.New("output", "the output folder "+folder)
	}
	return processor.FailWith(failed.Class, n)
}

// resultFormat returns the format of the result. For a folder, it also puts the files' encoding and extension
// into the plan.
func (b *builder) resultFormat(ctx context.Context) (pb.Format, error) {
	if b.plan.GetOutputTable() != nil {
		return pb.Format_FORMAT_PARQUET, b.planTable(ctx)
	}
	to := b.spec.GetSink()
	want := cmp.Or(to.GetFormat(), b.flow.format)
	if b.held != nil && want == pb.Format_FORMAT_LINES && !b.held.ConcernsText() {
		b.held = nil
	}
	if to.GetFiles() != nil {
		want = cmp.Or(to.GetFormat(), b.impliedFormat())
	}
	if to.GetParquet() != nil && want != pb.Format_FORMAT_PARQUET && !jobspec.WantsPieces(to) {
		return 0, processor.Fatal("%s", jobspec.NotParquet)
	}
	if to.GetFiles() == nil {
		return want, nil
	}
	if err := b.checkFormat(want); err != nil {
		return 0, err
	}
	if lake, others := b.otherPartitions(ctx, want); others != nil {
		return want, b.planPartition(ctx, want, lake, others)
	}
	return want, b.planFiles(ctx, want)
}

// impliedFormat returns the format of a folder's new files, if the job names no format. A program's lines are
// written unchanged in any text format.
func (b *builder) impliedFormat() pb.Format {
	files := b.spec.GetSink().GetFiles()
	called := source.FormatWritten(files.GetExtension())
	if b.held != nil {
		called = cmp.Or(called, b.held.Format)
	}
	switch {
	case b.flow.format == pb.Format_FORMAT_LINES && formats.Of(called).Text:
		return b.flow.format
	case called != pb.Format_FORMAT_UNSPECIFIED:
		return called
	case b.endsWithUndeclaredJSON(): // any other format would need the columns
		return pb.Format_FORMAT_JSON
	case b.flow.format != pb.Format_FORMAT_ARROW:
		return cmp.Or(files.GetDefaultFormat(), b.flow.format)
	}
	if f := source.FormatWritten(cmp.Or(files.GetName(), location.Clean(files.GetFolder()))); formats.Of(f).HasColumns() {
		return f
	}
	switch f := cmp.Or(files.GetDefaultFormat(), b.plan.GetFormat()); {
	case f == pb.Format_FORMAT_LINES:
		return cmp.Or(files.GetDefaultFormat(), pb.Format_FORMAT_CSV)
	case formats.Of(f).InputOnly && source.FormatWritten(files.GetName()) == pb.Format_FORMAT_LINES:
		return pb.Format_FORMAT_LINES
	case formats.Of(f).InputOnly, b.source.hasRecords() && files.GetDefaultFormat() == pb.Format_FORMAT_UNSPECIFIED:
		return pb.Format_FORMAT_PARQUET
	case f == pb.Format_FORMAT_WEBDATASET: // don't default to WebDataset: few results have the form of samples
		return cmp.Or(files.GetDefaultFormat(), pb.Format_FORMAT_PARQUET)
	default:
		return f
	}
}

// passesText reports whether the files get the last stage's text unchanged.
func (b *builder) passesText(want pb.Format) bool {
	unchanged := want == b.flow.format || want == pb.Format_FORMAT_LINES
	return b.flow.isText() && unchanged && len(b.spec.GetSink().GetFiles().GetPartitionBy()) == 0
}

// suits reports whether files of one format can hold a result of another format. A program's lines fit any text
// format.
func (b *builder) suits(file, result pb.Format) bool {
	return file == result || result == pb.Format_FORMAT_LINES && b.passesText(result) && formats.Of(file).Text
}

// checkFormat refuses a result format that contradicts the extension of the new files, or the format of the
// folder's existing files.
func (b *builder) checkFormat(want pb.Format) error {
	files := b.spec.GetSink().GetFiles()
	called := cmp.Or(source.FormatWritten(files.GetExtension()), want)
	switch unwritable := source.Unwritable(files.GetName() + files.GetExtension()); {
	// Only records can't be written in such a format. A program may write any format itself.
	case unwritable != "" && b.flow.format == pb.Format_FORMAT_ARROW:
		return processor.Fatal("records can't be written as %s: end the files' names in %s", unwritable, formats.Extensions(formats.WritesColumns).Or())
	case !b.suits(called, want):
		return processor.Fatal("files that are named *%s can't be %s: leave out the job's sink.format", files.GetExtension(), formats.Of(want).Title)
	case b.held == nil:
	case b.held.Packed != nil && !b.passesText(want):
		return format.Misfit("Millrace can't write such files (%v); convert them", b.held.Packed)
	case !b.suits(b.held.Format, called):
		return format.Misfit("they are %s, such as %s, and the job asks for %s; name no format",
			formats.Of(b.held.Format).Title, b.held.Files[0].GetName(), formats.Of(called).Title)
	}
	return nil
}

// planFiles decides how the folder's new files are written and named.
func (b *builder) planFiles(ctx context.Context, want pb.Format) (err error) {
	to := b.spec.GetSink()
	step := &workpb.EncodeStep{
		Format:      want,
		Header:      want == pb.Format_FORMAT_CSV,
		PartitionBy: to.GetFiles().GetPartitionBy(),
		Parquet:     to.GetParquet(),
	}
	b.plan.FileEncoding = step
	name := to.GetFiles().GetName()
	if name == "" {
		if name, err = b.compress(step, b.extension(want)); err != nil {
			return err
		}
		b.plan.PartExtension = name
	}
	called := format.OptionsCalled(name)
	step.Delimiter = uint32(called.Delimiter)
	step.ArrowFile = called.ArrowFile && want == pb.Format_FORMAT_ARROW
	if b.passesText(want) && b.convertsText(step) {
		err = b.table(ctx, nil)
	}
	if err != nil || b.held == nil || b.passesText(want) {
		return err
	}
	return b.fitTo(ctx, step)
}

// convertsText reports whether a program's CSV or JSON must be converted to records, so that it can be written
// with the columns or the delimiter of the output's existing files. If the text is not converted, the commit
// checks it.
func (b *builder) convertsText(step *workpb.EncodeStep) bool {
	isHeld := func(c *workpb.Column) bool { return b.held != nil && format.Find(b.held.Columns, c.GetName()) != nil }
	sharesColumns := slices.ContainsFunc(b.flow.columns, isHeld)
	if b.job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED { // a retry must match the batches that the earlier plan has written
		sharesColumns = b.before.GetFileEncoding().GetExisting() != nil
	}
	isDeclared := b.flow.isProgramTable() && len(b.flow.columns) > 0 && step.GetFormat() == b.flow.format
	needsRecords := b.spec.GetFollow() != nil || step.GetDelimiter() != 0 || sharesColumns
	return isDeclared && needsRecords
}

// extension returns the extension for the output's numbered files. It uses the first of these that is available:
// the extension that the job sets, that of the folder's existing files, the one in the folder's own name, and the
// format's default. So a pattern that matches the old files also matches the new ones.
func (b *builder) extension(want pb.Format) string {
	files := b.spec.GetSink().GetFiles()
	model := location.Clean(files.GetFolder())
	if b.held != nil {
		model = b.held.Files[0].GetName()
	}
	_, plain := jobspec.CompressionOf(model)
	ext := path.Ext(plain)
	suffix := model[len(plain):]
	switch codec := path.Ext(strings.TrimSuffix(plain, ext)); {
	case files.GetExtension() != "":
		return files.GetExtension()
	case !b.suits(source.FormatWritten(model), want):
		ext = cmp.Or(formats.Of(want).PartExtension, ".txt")
	// Keep the codec in the name if the existing files have it there, as in Spark's .snappy.parquet.
	case b.held != nil && want == pb.Format_FORMAT_PARQUET && slices.Contains([]string{".snappy", ".zstd", ".gz"}, codec):
		ext = codec + ext
	}
	return ext + suffix
}

// compress chooses the compression, which must match the folder's existing files. It returns the extension for
// that compression.
func (b *builder) compress(step *workpb.EncodeStep, ext string) (string, error) {
	files := b.spec.GetSink().GetFiles()
	row := formats.Of(step.GetFormat())
	named, plain := jobspec.CompressionOf(ext)
	own := files.GetCompression()
	if row.ID == pb.Format_FORMAT_PARQUET && named == pb.Compression_COMPRESSION_UNSPECIFIED {
		return ext, b.chooseCodec(step)
	}
	if files.GetExtension() != "" {
		own = cmp.Or(named, pb.Compression_COMPRESSION_NONE)
		if cmp.Or(files.GetCompression(), own) != own {
			return "", processor.Fatal("the name *%s and the job's compression, %s, differ: keep one", ext, jobspec.ShortName(files.GetCompression()))
		}
	}
	own = cmp.Or(own, named)
	has := func(f *workpb.Fragment) bool { return f.GetCompression() == own }
	needsProgram := jobspec.IsInputOnly(own) && !b.passesText(row.ID)
	switch {
	case own == pb.Compression_COMPRESSION_UNSPECIFIED:
	case b.held != nil && !slices.ContainsFunc(b.held.Files, has):
		return "", otherCompression(jobspec.ShortName(b.held.Files[0].GetCompression()), jobspec.ShortName(own))
	case needsProgram, jobspec.Compresses(own) && !row.WritesCompressed:
		return "", processor.Fatal("Millrace can't compress files of %s by %s: choose another compression, name or folder", row.Title, jobspec.ShortName(own))
	case own != named:
		return plain + jobspec.CompressionSuffix(own), nil
	}
	return ext, nil
}

// chooseCodec is like compress, but for Parquet.
func (b *builder) chooseCodec(step *workpb.EncodeStep) error {
	number, _ := jobspec.ParseEnum(pb.ParquetCodec(0).Descriptor(), jobspec.ShortName(b.spec.GetSink().GetFiles().GetCompression()))
	own := cmp.Or(pb.ParquetCodec(number), step.GetParquet().GetCompression())
	if cmp.Or(step.GetParquet().GetCompression(), own) != own {
		return processor.Fatal("sink.files.compression and sink.parquet.compression differ: keep one")
	}
	if b.held != nil {
		own = cmp.Or(own, b.held.Codec)
		if cmp.Or(b.held.Codec, own) != own {
			return otherCompression(jobspec.ShortName(b.held.Codec), jobspec.ShortName(own))
		}
	}
	if own != step.GetParquet().GetCompression() {
		step.Parquet = &pb.ParquetOptions{Compression: own, RowGroupSize: step.GetParquet().GetRowGroupSize()}
	}
	return nil
}

func otherCompression(theirs, own string) error {
	return format.Misfit("their compression is %s, and the job asks for %s; name no compression", theirs, own)
}

// copySpec copies p.spec, so that the planner can change it. The stages are not copied, because they are
// identified by their pointers.
func (p *planner) copySpec() {
	stages := p.spec.Stages
	p.spec = proto.CloneOf(p.spec)
	p.spec.Stages = stages
}
