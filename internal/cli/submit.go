package cli

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/cli/settings"
	sources "github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/view"
)

const submitName = "submit"

// submitOptions are the flags of `submit` that say nothing of the job itself.
type submitOptions struct {
	run    runOptions // the options that `run` has too
	client *clientOptions
	wait   bool
	cancel bool
	upload bool
	key    string
	user   string
	keep   *time.Duration // nil for what the coordinator says
	// finishBy is when the job should be done; zero where nobody says.
	finishBy time.Time
	// replaces is the job whose place the new one takes; empty for none.
	replaces string
}

const submitLong = `Submit a job to a cluster and print its ID. The input and the job options are
the same as for millrace run. With --wait, the command shows progress and prints
the result. Ctrl-C stops the waiting, but the job keeps running.

Workers read the input and write output folders, so these paths must be below
their data roots. Relative paths start at your working directory. A single
output file (-o out.parquet) is written on this machine, and needs --wait.

Use --upload if the workers can't see your files. It copies the input and the
tables to the coordinator's store, along with files that the command names with
./ and local modules that a Python file imports. Up to 1 MiB of text or JSON
lines on standard input is sent even without --upload.

An input or a table can be job:ID, the result of an earlier job. The command
waits for that job, reads its result, and uploads it.`

const submitExample = `  # Count requests by status, and wait for the result
  millrace submit --wait '/data/logs/*.csv' --sql \
    'SELECT status, count(*) AS n FROM input GROUP BY status ORDER BY n DESC'

  # Submit a job file, and fetch the result later
  id=$(millrace submit job.yaml)
  millrace result $id -o result.csv

  # Upload a script and files that the workers don't have
  millrace submit --wait --upload --command ./clean.sh data/*.csv

  # Create only one job, even if this command is repeated
  millrace submit --key nightly-2026-01-31 job.yaml

  # Use another coordinator, and keep the result for a day
  millrace submit --server coordinator.example:7400 --keep 1d job.yaml

  # Show the plan without running the job
  millrace submit --explain --sql 'SELECT median(x) FROM input' '/data/*.csv'`

// submitGroups returns the flag groups of `run`, with a cluster's flags in place of slots and
// memory.
func submitGroups() []flagGroup {
	groups := []flagGroup{
		{"Submit the job", []string{"wait", "upload", "keep", "key", "cancel-on-interrupt"}},
	}
	for _, group := range runGroups {
		group.flags = slices.DeleteFunc(slices.Clone(group.flags), func(name string) bool {
			return slices.Contains([]string{"slots", "max-memory", "store", "key"}, name)
		})
		groups = append(groups, group)
	}
	return append(groups,
		flagGroup{"Share the cluster", []string{"label", "priority", "weight", "finish-by", "speculate", "user"}},
		flagGroup{"Connect to the cluster", clientFlags})
}

func (a *app) submitCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: submitName + " [job.yaml] [file, folder or pattern…]", Short: "Submit a job to a cluster",
		Long: submitLong, Example: submitExample,
	}
	return a.submitting(cmd, func(o *submitOptions, args []string) []string { return args })
}

const updateLong = `Replace a streaming job, to change its query or to continue after it failed or
was cancelled. The new job reuses the old job's state if it is compatible, and
otherwise rereads the input. Then the old job is cancelled. No record is lost or
counted twice.

--since 7d rereads at most seven days, and --since now rereads nothing. You can
replace an ended job as long as it is kept (submit --keep).`

const updateExample = `  # Switch to the query in job.yaml
  millrace update xk3fp-17 job.yaml

  # Switch without rereading old input
  millrace update xk3fp-17 job.yaml --since now`

func (a *app) updateCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "update ID [job.yaml] [file, folder or pattern…]", Short: "Replace a streaming job with a new version",
		Long: updateLong, Example: updateExample, Args: cobra.MinimumNArgs(1),
	}
	return a.submitting(cmd, func(o *submitOptions, args []string) []string {
		o.replaces = args[0]
		return args[1:]
	})
}

// submitting makes a command one that submits a job, after it has taken its own arguments.
func (a *app) submitting(cmd *cobra.Command, take func(*submitOptions, []string) []string) *cobra.Command {
	flags := jobflags.Add(cmd)
	flags.AddSharing()
	o := addSubmitFlags(cmd)
	a.completeFunctions(cmd)
	groupFlags(cmd, submitGroups())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		spec, err := a.parseJob(flags, take(o, args), &o.run)
		if err != nil {
			return err
		}
		return a.submit(cmd.Context(), spec, o)
	}
	return cmd
}

func addSubmitFlags(cmd *cobra.Command) *submitOptions {
	o := &submitOptions{client: addClientFlags(cmd)}
	o.run.addTelling(cmd)
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.BoolVar(&o.wait, "wait", false, "wait for the job and print its result")
	f.BoolVar(&o.cancel, "cancel-on-interrupt", false, "with --wait, cancel the job on Ctrl-C or SIGTERM")
	f.BoolVar(&o.upload, "upload", false, "upload the input, the tables and the program's files, if the workers can't see them")
	f.StringVar(&o.key, "key", "", "an idempotency key: submitting again with the same `text` returns the same job")
	f.Text(&o.user, "user", "name", "your user name", "the job's owner, on a cluster without TLS")
	f.VarP(settings.Func("time", func(s string) error {
		keep, err := settings.Time(0)(s)
		o.keep = &keep
		return err
	}), "keep", "", "how long to keep the ended job and its result; 0 streams the result once (default: the coordinator's --keep-for)")
	settings.Mark(cmd.Flags().Lookup("keep"), "the coordinator's --keep-for")
	f.VarP(settings.Func("time", func(s string) (err error) {
		o.finishBy, err = api.ParseUntil(s, time.Now())
		return err
	}), "finish-by", "", "the target for autoscaling (workers --wanted): 07:00 local time, 2h, or 2030-12-31T07:00 (default 10m)")
	return o
}

// submit submits a job, and does with it what was asked for.
func (a *app) submit(ctx context.Context, spec *pb.JobSpec, o *submitOptions) error {
	if o.run.letters != "" && !o.wait {
		return usage("--dead-letters needs --wait; or read the bad records later with millrace dead")
	}
	if o.run.file != nil && !o.wait && !o.run.explain {
		return usage("this command writes %s itself, so it needs --wait; or submit without --output, and later run: millrace result ID -o %[1]s", o.run.file.path)
	}
	said := o.run.file != nil || spec.GetSink().GetFormat() != pb.Format_FORMAT_UNSPECIFIED
	form, err := a.chooseForm(spec, &o.run)
	if err != nil {
		return err
	}
	if !said && o.run.format == "" && form.format != "" {
		jobflags.EnsureSink(spec).Format = pb.Format_FORMAT_ARROW // `result` can make anything of it
	}
	out, err := a.openOutput(ctx, spec, o.run.file)
	if err != nil {
		return err
	}
	defer out.close()
	for pipe := range pipesOf(spec) {
		if !o.upload || spec.GetFollow() != nil {
			return usage("the workers can't read the pipe %s: save it to a file that they can read, or add --upload if the job is no stream", pipe)
		}
	}
	if err := checkResults(spec, o.upload); err != nil {
		return err
	}
	if reads(spec) && !o.upload {
		if err := a.takeAlong(ctx, spec); err != nil {
			return err
		}
	}
	if err := placeFiles(spec); err != nil {
		return failed(err)
	}
	if !o.run.quiet {
		warnAboutCommand(a.stderr, spec)
	}
	if err := a.checkLetters(ctx, spec, &o.run); err != nil {
		return err
	}
	return a.withConnection(ctx, o.client, func(conn *connection) error {
		r := &job{app: a, spec: spec, options: &o.run, form: form, out: out, client: conn.Client}
		return (&remote{job: r, link: conn, ask: o}).submit(ctx)
	})
}

// options are what a submission says besides the job.
func (o *submitOptions) options() []api.SubmitOption {
	var options []api.SubmitOption
	if name := cmp.Or(o.user, loginName()); name != "" {
		options = append(options, api.As(name))
	}
	if o.replaces != "" {
		options = append(options, api.Replacing(o.replaces))
	}
	if !o.finishBy.IsZero() {
		options = append(options, api.FinishBy(o.finishBy))
	}
	if o.keep != nil {
		options = append(options, api.KeepFor(*o.keep))
	}
	return options
}

// maxUserBytes is how long a user's name may be.
const maxUserBytes = 63

// loginName is the name of this process's user; empty where that is not known.
func loginName() string {
	login, err := user.Current()
	if err != nil || len(login.Username) > maxUserBytes {
		return ""
	}
	return login.Username
}

// placeFiles says where the paths of a job start from: relative ones mean nothing on
// another machine. A scheme, as of an object store, is left as it is.
func placeFiles(spec *pb.JobSpec) error {
	here, err := os.Getwd()
	if err != nil {
		return fmt.Errorf("find the working directory: %w", err)
	}
	if s := spec.GetSource(); len(s.GetFiles()) > 0 || len(api.Tables(spec)) > len(spec.GetTables()) {
		jobflags.EnsureSource(spec).Folder = filepath.Clean(absolute(here, s.GetFolder()))
	}
	for name, path := range spec.GetTables() {
		if !jobflags.IsResult(path) {
			spec.Tables[name] = filepath.Clean(sources.Below(&pb.Source{Folder: here}, path))
		}
	}
	for _, stage := range api.Stages(spec) {
		if p, ok := stage.GetProcessor().(*pb.Stage_Python); ok && !filepath.IsAbs(p.Python) {
			p.Python = filepath.Join(here, p.Python)
		}
	}
	if sink := spec.GetSink().GetFiles(); sink != nil {
		sink.Folder = filepath.Clean(absolute(here, sink.GetFolder()))
	}
	return nil
}

// absolute is a path below here.
func absolute(here, path string) string {
	if filepath.IsAbs(path) || strings.Contains(path, "://") {
		return path
	}
	return filepath.Join(here, path)
}

// takeAlong makes standard input a part of the job, where it is small and lines.
func (a *app) takeAlong(ctx context.Context, spec *pb.JobSpec) error {
	s := spec.GetSource()
	switch {
	case len(s.GetFiles()) > 1:
		return cantRead("it is combined with files")
	case s.GetRecordStart() != "":
		return cantRead("its records have several lines")
	case s.GetCompression() > pb.Compression_COMPRESSION_NONE:
		return cantRead("it is compressed")
	case !slices.Contains([]pb.Format{pb.Format_FORMAT_UNSPECIFIED, pb.Format_FORMAT_LINES, pb.Format_FORMAT_JSON}, s.GetFormat()):
		return cantRead("it is " + api.ShortName(s.GetFormat()) + ", not lines")
	}
	data, err := a.readAll(ctx, api.MaxInlineBytes+1)
	switch {
	case err != nil:
		return err
	case len(data) > api.MaxInlineBytes:
		return cantRead("it is larger than 1 MiB")
	case len(data) == 0:
		return cantRead("it is empty")
	case bytes.ContainsRune(data, 0):
		return cantRead("it is not text")
	}
	lines := strings.Split(strings.TrimSuffix(string(data), "\n"), "\n")
	s.Files, s.Stdin, s.Records = nil, false, lines
	if b := spec.GetBatch(); b.GetBatches() == 0 && b.GetRecords() == 0 && b.GetBytes() == 0 {
		jobflags.EnsureBatching(spec).Batches = 1 // as the file would be that `run` makes of it
	}
	return nil
}

// cantRead says why standard input can't be a part of the job, and what to do.
func cantRead(why string) error {
	return usage("can't send standard input with the job: %s\n"+
		"Add --upload, save it to a file that the workers can read, or use millrace run.", why)
}

// readAll reads standard input, up to a number of bytes, or until ctx ends.
func (a *app) readAll(ctx context.Context, most int64) ([]byte, error) {
	type answer struct {
		data []byte
		err  error
	}
	read := make(chan answer, 1)
	go func() {
		data, err := io.ReadAll(io.LimitReader(a.stdin, most))
		read <- answer{data, err}
	}()
	select {
	case <-ctx.Done(): // the read may never end; the process is about to
		status, _ := isInterrupted(ctx)
		return nil, &exitError{status, context.Cause(ctx)}
	case got := <-read:
		if got.err != nil {
			return nil, failed(fmt.Errorf("read standard input: %w", got.err))
		}
		return got.data, nil
	}
}

// tellSubmitted prints the identifier, or the job as JSON.
func (a *app) tellSubmitted(job *pb.Job) error {
	if a.json {
		return a.printJSONLine(job)
	}
	for _, note := range job.GetNotes() {
		fmt.Fprintf(a.stderr, "millrace: job %s: %s\n", job.GetId(), view.Plain(note))
	}
	return a.print("%s\n", job.GetId())
}
