package cli

import (
	"cmp"
	stdcsv "encoding/csv"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/view"
)

// outputFormats are the formats of a result, as --output-format names them.
var outputFormats = append(api.ShortNames(pb.Format(0).Descriptor()), formatTable)

// formatTable is for people, and so no format of a job.
const formatTable = "table"

// addFormatFlag adds --output-format to a command.
func addFormatFlag(cmd *cobra.Command, to *string) {
	names := strings.Join(outputFormats, ", ")
	cmd.Flags().Var(settings.Func("format", func(s string) error {
		if *to = s; s != "" && !slices.Contains(outputFormats, s) {
			return fmt.Errorf("%q is not one of %s", s, names)
		}
		return nil
	}), "output-format", "the result's format: "+names)
	complete(cmd, "output-format", outputFormats...)
}

// outputForm is how a result is written here.
type outputForm struct {
	// format is what was asked for; empty for bytes as they are.
	format string
	// terminal says that people look at it.
	terminal bool
}

// chooseForm is chooseOutput for the options of a command. The extension of an output file
// takes the place of a missing --output-format.
func (a *app) chooseForm(spec *pb.JobSpec, o *runOptions) (outputForm, error) {
	if o.file == nil {
		return a.chooseOutput(spec, o.format, term.IsTerminal(int(a.stdout.Fd())))
	}
	if path := filepath.Clean(o.file.path); path == filepath.Clean(o.stats) || path == filepath.Clean(o.letters) {
		return outputForm{}, usage("--output, --stats and --dead-letters must name different files")
	}
	made := lastStage(spec).GetCommandOptions().GetOutputFormat()
	if a.makesRecords(spec) {
		made = pb.Format_FORMAT_ARROW
	}
	form, err := a.chooseOutput(spec, cmp.Or(o.format, o.file.formatFor(made)), false)
	if form.format == "csv" && o.file.delimiter() != 0 {
		jobflags.EnsureSink(spec).Format = pb.Format_FORMAT_ARROW // workers write CSV with commas only
	}
	return form, err
}

// chooseOutput settles in which format a result is written here, and what the
// job must make for that.
func (a *app) chooseOutput(spec *pb.JobSpec, asked string, terminal bool) (outputForm, error) {
	if spec.GetSink().GetFiles() != nil {
		return outputForm{}, fileOutput(spec, asked)
	}
	if asked == "" {
		asked = api.ShortName(spec.GetSink().GetFormat())
	}
	if spec.GetFollow() != nil {
		return a.endlessOutput(spec, asked)
	}
	switch {
	case asked != "":
	case terminal && (a.makesRecords(spec) || writes(lastStage(spec), pb.Format_FORMAT_CSV) && lastStage(spec).GetColumns() != ""):
		asked = formatTable
	case a.makesRecords(spec):
		asked = "csv"
	}
	if asked != "" {
		jobflags.EnsureSink(spec).Format = formatOfJob(spec, asked)
	}
	return outputForm{asked, terminal}, nil
}

// endlessOutput is the format of results that are written as they come.
func (a *app) endlessOutput(spec *pb.JobSpec, asked string) (outputForm, error) {
	switch last := lastStage(spec); {
	case asked != "":
	case a.makesRecords(spec) || writes(last, pb.Format_FORMAT_CSV):
		asked = "csv"
	case writes(last, pb.Format_FORMAT_JSON):
		asked = "json"
	}
	if asked == formatTable || formatNamed(asked) > pb.Format_FORMAT_JSON {
		return outputForm{}, usage("--output-format %s needs a complete result, but a stream never ends: use lines, csv or json", asked)
	}
	jobflags.EnsureSink(spec).Format = formatNamed(asked)
	return outputForm{format: asked}, nil
}

// fileOutput is the format of files.
func fileOutput(spec *pb.JobSpec, asked string) error {
	switch asked {
	case "":
	case formatTable:
		return usage("--output-format table is for terminals; for a folder, use one of %s",
			strings.Join(api.ShortNames(pb.Format(0).Descriptor()), ", "))
	default:
		jobflags.EnsureSink(spec).Format = formatNamed(asked)
	}
	return nil
}

// formatOfJob is what a job must make so that this can be written. Records that
// are put together to one table or file here come as Arrow, and so does what a
// program makes whose columns nobody knows before: a header must name them.
func formatOfJob(spec *pb.JobSpec, asked string) pb.Format {
	last := lastStage(spec)
	unnamed := writes(last, pb.Format_FORMAT_ARROW) || writes(last, pb.Format_FORMAT_JSON)
	if asked == formatTable || asked == "parquet" || asked == "csv" && unnamed {
		return pb.Format_FORMAT_ARROW
	}
	return formatNamed(asked)
}

// formatNamed is the format of a short name.
func formatNamed(name string) pb.Format {
	number, _ := api.ParseEnum(pb.Format(0).Descriptor(), name)
	return pb.Format(number)
}

// makesRecords says whether the job's last stage makes records with columns,
// rather than text.
func (a *app) makesRecords(spec *pb.JobSpec) bool {
	last := lastStage(spec)
	switch p := last.GetProcessor().(type) {
	case *pb.Stage_Sql, *pb.Stage_Python:
		return true
	case *pb.Stage_Command:
		return writes(last, pb.Format_FORMAT_ARROW)
	case *pb.Stage_Function:
		info, ok := a.functions.Lookup(p.Function)
		return ok && len(info.Columns) > 0
	}
	return false
}

// lastStage returns the stage that makes the job's result.
func lastStage(spec *pb.JobSpec) *pb.Stage {
	stages := api.Stages(spec)
	return stages[len(stages)-1]
}

// writes says whether a stage is a program or a Python function that writes a
// format. A warm program speaks Arrow, whatever is said.
func writes(stage *pb.Stage, format pb.Format) bool {
	if stage.GetPython() != "" {
		if stage.GetPythonOptions().GetBatches() {
			return format == pb.Format_FORMAT_ARROW
		}
		return format == pb.Format_FORMAT_JSON
	}
	options := stage.GetCommandOptions()
	if options.GetWarm() {
		return stage.GetCommand() != "" && format == pb.Format_FORMAT_ARROW
	}
	return stage.GetCommand() != "" && options.GetOutputFormat() == format
}

// output is where a result is written to. It remembers the first error, and says
// when it is about to write for the first time.
type output struct {
	to     *os.File
	file   *outputFile // nil for standard output
	before func()      // nil once called
	err    error
	plain  bool // replace control characters
}

// guard keeps the data of another person's job from controlling the terminal.
func (o *output) guard(conn *connection, job *pb.Job) {
	o.plain = term.IsTerminal(int(o.to.Fd())) && conn.isForeign(job)
}

func (o *output) Write(p []byte) (int, error) {
	if o.err != nil {
		return 0, o.err
	}
	if len(p) == 0 {
		return 0, nil
	}
	if o.before != nil && term.IsTerminal(int(o.to.Fd())) {
		o.before()
	}
	o.before = nil
	if o.plain {
		_, o.err = o.to.WriteString(view.PlainLines(string(p)))
		return len(p), o.err
	}
	write := o.to.Write
	if o.file != nil {
		write = o.file.Write
	}
	n, err := write(p)
	o.err = err
	return n, err
}

// write writes a result in its form.
func (f outputForm) write(result *api.Result, to *output) error {
	switch arrow := result.Header().GetFormat() == pb.Format_FORMAT_ARROW; {
	case arrow && f.format == "" && f.terminal:
		return writeRecords(result, formatTable, to)
	case arrow && f.format == "":
		return writeRecords(result, "arrow", to)
	case arrow:
		return writeRecords(result, f.format, to)
	case f.format == "csv":
		return writeHeaded(result, to)
	}
	return writeApart(result.Outputs(), to)
}

// headed writes the names of the columns once, before anything else: the batches
// come without. A job that fails before it made anything leaves nothing.
type headed struct {
	to      *output
	columns []*pb.Column // nil once written
}

func writeHeaded(result *api.Result, to *output) error {
	h := &headed{to, result.Header().GetColumns()}
	if err := writeApart(result.Outputs(), h); err != nil {
		return err
	}
	return h.header()
}

func (h *headed) Write(p []byte) (int, error) {
	if len(p) > 0 {
		if err := h.header(); err != nil {
			return 0, err
		}
	}
	return h.to.Write(p)
}

func (h *headed) header() error {
	if len(h.columns) == 0 {
		return nil
	}
	names := format.NamesOf(h.columns)
	h.columns = nil
	w := stdcsv.NewWriter(h.to)
	if err := w.Write(names); err != nil {
		return err
	}
	w.Flush()
	return w.Error()
}
