// Package cli is Millrace's command line. It parses flags and settings, calls the other packages,
// and decides what is printed and the exit status. Each command is in a file named cmd_NAME.go;
// package view has the texts about jobs and workers.
//
// # Exit statuses
//
//	0    success, or a coordinator or worker stopped as requested
//	1    the job failed or was cancelled; it set records aside without --allow-bad;
//	     or a call to the coordinator failed
//	2    invalid command line, job file or setting
//	130  interrupted (143 for SIGTERM); a second signal exits immediately
//
// If the reader of a result closes the pipe, as in `millrace run … | head`, the job is cancelled and
// the status is 0. Interrupting `submit --wait` or `watch` leaves the job running. A worker finishes
// its running batches after the first signal, and stops at once after the second.
package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
	_ "time/tzdata" // many container images have no time zones

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/temp"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
	"github.com/millrace/millrace/internal/runner/output"
	"github.com/millrace/millrace/internal/supervisor"
	"github.com/millrace/millrace/internal/view"
	"github.com/millrace/millrace/worker"
)

// Exit statuses.
const (
	statusDone   = 0
	statusFailed = 1
	statusUsage  = 2
	statusSignal = 128 // plus the signal's number
)

// Main runs the process's command line, and exits. Jobs can call the given functions by name.
func Main(functions ...worker.Function) { exit(Run(os.Args[1:], functions...)) }

// Run runs a command line, and returns its exit status. It takes over the process's signals and logger.
func Run(args []string, functions ...worker.Function) int {
	a := &app{stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr, flushTraces: func() {}}
	return a.main(args, functions)
}

// app is the state of one invocation: its standard streams, global flags and settings.
type app struct {
	stdin          *os.File
	stdout, stderr *os.File
	functions      *function.Registry

	json      bool   // from --json: print JSON instead of text
	logLevel  string // from --log; empty for the command's default
	logFormat string
	level     slog.Level

	command    string             // the running command's full name, such as "millrace dead list"
	configPath string             // from --config
	configFile string             // the path of the config file in use; empty if there is none
	settings   []settings.Setting // each setting's value, and where that value came from
	file       *settings.File     // the parsed config file; nil if there is none

	// drains is true if the command is `millrace worker`. After the first SIGINT or SIGTERM, a worker
	// finishes its running batches. The second signal cancels the context stopNow, and the third exits
	// the process.
	drains  atomic.Bool
	stopNow context.Context // cancelled when a draining worker must stop immediately

	typed []string // the command line

	events       eventLog
	statsWritten bool // true once the job's summary was written to the --stats file
	flushTraces  func()
}

// exitError is an error with an exit status. If err is nil, the message was already printed.
type exitError struct {
	status int
	err    error
}

func (f *exitError) Error() string {
	if f.err == nil {
		return fmt.Sprintf("exit status %d", f.status)
	}
	return f.err.Error()
}

func (f *exitError) Unwrap() error { return f.err }

// usage returns an error for an invalid command line, job file or setting.
func usage(format string, args ...any) error {
	return &exitError{statusUsage, fmt.Errorf(format, args...)}
}

// failed wraps err so that the process exits with status 1.
func failed(err error) error { return &exitError{statusFailed, err} }

func (a *app) main(args []string, functions []worker.Function) int {
	registry, err := function.NewRegistry(functions...)
	if err != nil {
		return a.report(usage("the functions of this program: %w", err))
	}
	a.functions = registry
	ctx, stop := a.untilSignal()
	defer stop()
	a.events.interrupt = ctx
	if supervisor.IsChild() {
		return a.childMain(ctx)
	}
	// A client that parses a query must not go on beside a statement that eats its memory.
	duckdb.DefaultLimits.Exceeded = func(err error) {
		status := a.report(usage("%w", err))
		temp.Abandon()
		os.Exit(status)
	}
	root := a.root()
	defer func() { a.flushTraces() }()
	// Cobra ignores write errors when it prints the help, so this writer remembers them.
	help := output.New(a.stdout, nil)
	root.SetOut(help)
	a.typed = args
	if args, err = forParser(root, args); err != nil {
		return a.report(usage("%w", err))
	}
	root.SetArgs(args)
	cmd, err := root.ExecuteContextC(ctx)
	if cmd.Name() == workerName && cmd.Parent() == root {
		err = inOneLine(err)
	}
	return a.report(a.endReports(ctx, cmd, cmp.Or(err, help.Err())))
}

// forParser rewrites the arguments that the parser of flags would misread.
func forParser(root *cobra.Command, args []string) ([]string, error) {
	args, err := jobflags.ProtectLists(root, jobflags.JoinShell(args))
	return protectComments(args), err
}

// checkRepeats refuses a flag that takes one value and is typed twice.
func (a *app) checkRepeats(cmd *cobra.Command) error {
	args, err := forParser(cmd.Root(), a.typed)
	if err != nil {
		return err
	}
	err = settings.CheckRepeats(cmd.Flags(), args)
	if twice, ok := errors.AsType[*settings.RepeatError](err); ok && slices.Contains(commaLists, twice.Flag.Name) {
		return fmt.Errorf("--%s is given twice, but takes one list: join the values with commas", twice.Flag.Name)
	}
	return err
}

// commaLists names the flags whose one value is a list with commas.
var commaLists = []string{"types", "columns", "partition-by", "ok-exit", "ssh", "gpu-devices"}

// duplicateWindow is the period after the first SIGINT or SIGTERM in which further signals are ignored.
// The timeout(1) command sends its signal twice: to the process, and then to the process group.
const duplicateWindow = 20 * time.Millisecond

// untilSignal returns a context that is cancelled by the first SIGINT or SIGTERM. The second signal
// exits the process. In `millrace worker`, the second signal cancels a.stopNow instead, and the third
// exits the process.
//
// untilSignal also catches SIGPIPE, so that a write to a closed pipe returns an error. Ignoring
// SIGPIPE would have the same effect, but child processes would then ignore the signal too.
func (a *app) untilSignal() (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(context.Background())
	stopNow, stop := context.WithCancelCause(context.Background())
	a.stopNow = stopNow
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	go func() {
		cancel(interrupted{<-signals})
		<-time.After(duplicateWindow)
		for len(signals) > 0 {
			<-signals
		}
		second := interrupted{<-signals}
		if a.drains.Load() {
			stop(second)
			second = interrupted{<-signals}
		}
		a.events.endBeforeExit(second)
		os.Exit(second.status())
	}()
	return ctx, func() { cancel(nil) }
}

// untilHangup returns a context that is also cancelled when the terminal closes, except under nohup.
func untilHangup(parent context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(parent)
	hangups := make(chan os.Signal, 1)
	if !signal.Ignored(syscall.SIGHUP) {
		signal.Notify(hangups, syscall.SIGHUP)
	}
	go func() {
		select {
		case by := <-hangups:
			cancel(interrupted{by})
		case <-ctx.Done():
		}
	}()
	return ctx, func() { signal.Stop(hangups); cancel(nil) }
}

// errStuck is the error of abandonAfter.
var errStuck = errors.New("it was still blocked after the signal")

// abandonAfter runs a task that may block forever, and returns its error. Once ctx has ended, it waits
// only for the given time. Then it returns errStuck, and leaves the task behind for the process to exit.
func abandonAfter(ctx context.Context, grace time.Duration, task func() error) error {
	done := make(chan error, 1)
	go func() { done <- task() }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	select {
	case err := <-done:
		return err
	case <-time.After(grace):
		return errStuck
	}
}

// interrupted is the error for a SIGINT or SIGTERM. It is the cause of the context that the signal
// cancels.
type interrupted struct{ by os.Signal }

// isInterrupted reports whether a signal has cancelled ctx. If so, it also returns the exit status
// for that signal.
func isInterrupted(ctx context.Context) (int, bool) {
	signal, ok := errors.AsType[interrupted](context.Cause(ctx))
	return signal.status(), ok
}

func (i interrupted) Error() string {
	if i.by == os.Interrupt {
		return "interrupted"
	}
	return "interrupted: " + i.by.String()
}

func (i interrupted) status() int {
	if number, ok := i.by.(syscall.Signal); ok {
		return statusSignal + int(number)
	}
	return statusFailed
}

// report prints err to standard error, and returns the process's exit status for err.
func (a *app) report(err error) int {
	if err == nil {
		return statusDone
	}
	var f *exitError
	switch known := errors.As(err, &f); {
	case a.isStdoutError(err) && isClosedPipe(err):
		return statusDone // the next program in the pipeline, such as head, has read enough
	case !known && a.isStdoutError(err):
		f = &exitError{statusFailed, err}
	case !known:
		f = &exitError{statusUsage, err} // from cobra: an unknown command or flag
	}
	var faults jobspec.Faults
	switch {
	case f.err == nil:
	case errors.As(f.err, &faults):
		a.printFaults(faults)
	default:
		fmt.Fprintln(a.stderr, protocol.ErrorLabel+view.PlainLines(f.err.Error()))
	}
	return f.status
}

// isStdoutError reports whether an error comes from writing to standard output.
func (a *app) isStdoutError(err error) bool {
	broken, ok := errors.AsType[*fs.PathError](err)
	return ok && broken.Op == "write" && broken.Path == a.stdout.Name()
}

// The groups of commands in the help. They are listed in the order that a new user needs them.
const (
	groupLocal   = "local"
	groupCluster = "cluster"
	groupJobs    = "jobs"
	groupOperate = "operate"
)

// root builds the command tree.
func (a *app) root() *cobra.Command {
	root := &cobra.Command{
		Use:   "millrace",
		Short: "Run a query, a program or a function over many files",
		Long: `Millrace runs a query, a program or a Python function over your files, on every
core of one machine or on many machines. It splits the input into batches,
retries failed batches, and returns the results in order.`,
		Example: `  # Run a query over all files, a program for each file, or a job file
  millrace run "SELECT max(bytes) FROM 'logs/*.csv'"
  millrace run --command 'wc -w' 'books/**/*.txt'
  millrace run job.yaml

  # Start a cluster and submit a job, each in its own terminal
  millrace coordinator
  millrace worker --data-root /data --allow-command wc
  millrace submit --wait job.yaml

  # See more examples and all job options
  millrace run --help

Exit statuses:
  0    success
  1    the job or the command failed, or bad records were set aside
  2    invalid command line, job file or setting
  130  interrupted (143 for SIGTERM)`,
		SilenceErrors: true, SilenceUsage: true,
		Args: rootArgs,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Name() == cobra.ShellCompRequestCmd {
				return nil // tab completion is running; fetchNames loads the settings later
			}
			if cmd.Name() == "pickle" {
				return nil // it has no settings
			}
			a.command = cmd.CommandPath()
			if err := a.checkRepeats(cmd); err != nil {
				return usage("%w", err)
			}
			if err := a.loadSettings(cmd); err != nil {
				return err
			}
			return a.sendTraces()
		},
	}
	root.SetIn(a.stdin)
	root.SetOut(a.stdout)
	root.SetErr(a.stderr)
	a.addRootFlags(root)
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return usage("%w%s%w", withFlagNote(err), suggestFlag(cmd, err), seeHelp{cmd})
	})
	version := root.Flags().BoolP("version", "v", false, "print the version")
	root.RunE = func(cmd *cobra.Command, _ []string) error {
		if *version {
			return a.printVersion()
		}
		if info, err := a.stdin.Stat(); err == nil && info.Mode().IsRegular() && info.Size() > 0 {
			return usage(howToQuery) // as in `millrace <report.sql`, which must not seem to succeed
		}
		return cmd.Help()
	}
	root.SetUsageTemplate(usageTemplate(root))
	a.addCommands(root)
	a.addCompletions(root)
	addShortHelp(root)
	return root
}

// habit is the answer to some flags of other tools.
type habit struct {
	typed  string // the flags' names, separated by spaces
	ours   string // the habit applies to the commands that have this flag
	advice string // empty if that flag is the equivalent
}

// flagsOfOtherTools lists the flags that users know from other tools. The first row that applies counts.
var flagsOfOtherTools = []habit{
	{"S sshlogin hosts", "ssh", ""},
	{"sshloginfile slf hostfile", "ssh", `use --ssh "$(cat FILE)"`},
	{"basefile bf", "upload-file", ""},
	{"transfer transferfile tf cleanup", "ssh", "leave it out; --ssh sends the input files, and removes the copies"},
	{"trc return", "ssh", "--ssh sends the input files, and returns standard output or {out}: name that with -o FOLDER --output-name '{stem}.out'"},
	{"jobs workers n-workers replicas max-workers max-worker-count maximum maximum-jobs", "idle-exit", "--max N limits the workers, and --min N keeps some without a job"},
	{"idle-timeout", "idle-exit", ""},
	{"n namespace context dry-run", "image", "this command only prints manifests, so give that flag to kubectl apply"},
	{"cores cpu cpus memory gpus", "resources", "use --resources, such as cpu=4,memory=8Gi,nvidia.com/gpu=1"},
	{"jobs P max-procs", "concurrency", "use -j N (--concurrency)"},
	{"j jobs", "slots", ""},
	{"o output", "json", ""},
	{"server", "join", ""},
	{"csv json markdown", "output-format", ""}, // DuckDB writes these with one dash
	{"0 null", "command", "name the files with a pattern such as '**/*.txt', or pipe into: xargs -0 millrace run --command PROGRAM :::"},
	{"bar eta progress", "command", "leave it out; a terminal shows progress unless you add --quiet"},
	{"joblog", ifChangedFlag, "leave it out; millrace list shows every run, and millrace dead list ID its failures"},
	{"resume resume-failed retry-failed continue", ifChangedFlag, "use millrace retry, or --key NAME from the first run on; both run only the failed and unfinished work; for input that grows, use --incremental"},
	{"version version-as-of timestamp timestamp-as-of as-of snapshot-id", "format", "for a table's older snapshot, name it as 'orders?version=3' or 'orders?timestamp=2026-12-01T07:00'"},
	{"mode write-mode save-mode", "overwrite-partitions", "use --append, --overwrite or --overwrite-partitions"},
	{"replace-where", "overwrite-partitions", ""},
	{"merge-schema overwrite-schema schema-mode", "overwrite-partitions", "a job never changes a table's columns: add them with Spark, deltalake or pyiceberg, or write a new table"},
	{"full-refresh", "incremental", "use --overwrite, which deletes the earlier output and reads all input again"},
	{"checkpoint checkpoint-location", "incremental", "leave it out; --incremental and --follow keep a bookmark in the store"},
	{"key", ifChangedFlag, "repeat the command that has this key, or give the job's ID from millrace list"},
	{"halt", "command", "--max-bad 0 stops at the first failure, and --max-bad N allows N"},
	{"colsep", "command", "use --each-line --format csv --csv-delimiter , --csv-header=false, with {1} and {2} for the columns"},
	{"n max-args X m xargs", "command", "use --each-line for one value per run, or --command 'xargs PROGRAM' --batch-records N for several"},
	{"max-rows rows max-rows-per-file rows-per-file max-records-per-file chunk-size split lines", "batch-records", "use --batch-records N with -o FOLDER/, which writes one file for each N records of the input"},
	{"batch-size", "command", "use --python-batches --size N for a Python function, or --batch-records N for a program"},
	{"endpoint-url endpoint", "format", "set AWS_ENDPOINT_URL in the environment (on a cluster, in that of the workers)"},
	{"profile region", "format", "for S3, set AWS_PROFILE or AWS_REGION in the environment (on a cluster, in that of the workers)"},
	{"no-sign-request", "format", "leave it out; without credentials, requests are not signed"},
	{"recursive", "format", "leave it out; a folder is read with its subfolders"},
	{"dry-run", "explain", ""},
}

// withFlagNote gives the error for an unknown flag a note, whose value "flag" is the flag's name.
func withFlagNote(err error) error {
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return err
	}
	return &api.Error{Code: api.Invalid, Message: err.Error(), Note: note.UnknownFlag.New("reason", err.Error(), "flag", unknown.GetSpecifiedName())}
}

// suggestFlag returns a "did you mean" suffix for an error about an unknown flag. It returns "" if err
// is another kind of error, or if cmd has no similar flag.
func suggestFlag(cmd *cobra.Command, err error) string {
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok && invalid.GetFlag().Shorthand+invalid.GetValue() == "json" {
		return "; with -json, did you mean --output-format?"
	}
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return ""
	}
	if cmd.Name() == retryName && isJobFlag(unknown.GetSpecifiedName()) {
		return ": " + onlyLimitsChange
	}
	for _, typed := range []string{unknown.GetSpecifiedShortnames(), unknown.GetSpecifiedName()} {
		for _, h := range flagsOfOtherTools {
			if slices.Contains(strings.Fields(h.typed), typed) && cmd.Flags().Lookup(h.ours) != nil {
				return ": " + cmp.Or(h.advice, "did you mean --"+h.ours+"?")
			}
		}
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) { names = append(names, "--"+f.Name) })
	if near := jobspec.DidYouMean("--"+unknown.GetSpecifiedName(), names, ""); near != "" {
		return ": " + near
	}
	if !cmd.HasParent() {
		return "; " + howToQuery
	}
	return ""
}

// howToQuery is advice for a user who calls millrace like DuckDB's command line.
const howToQuery = "a query needs a command: millrace run QUERY, or millrace run FILE.sql"

func (a *app) addCommands(root *cobra.Command) {
	root.AddGroup(&cobra.Group{ID: groupLocal, Title: "Run a job on this machine:"},
		&cobra.Group{ID: groupCluster, Title: "Set up a cluster:"},
		&cobra.Group{ID: groupJobs, Title: "Submit jobs to a cluster, and manage the jobs there and on this machine:"},
		&cobra.Group{ID: groupOperate, Title: "Operate a cluster:"})
	add := func(group string, cmds ...*cobra.Command) {
		for _, cmd := range cmds {
			cmd.GroupID = group
		}
		root.AddCommand(cmds...)
	}
	add(groupLocal, a.runCommand(), a.describeCommand(), a.checkCommand(), a.schemaCommand())
	add(groupCluster, a.upCommand(), a.coordinatorCommand(), a.workerCommand(), a.storeCommand(), a.certsCommand(), a.tokenCommand())
	add(groupJobs, a.submitCommand(), a.updateCommand(), a.listCommand(), a.getCommand(), a.watchCommand(), a.explainCommand(),
		a.resultCommand(), a.logsCommand(), a.reportCommand(), a.retryCommand(), a.finishCommand(), a.deadCommand(), a.replayCommand(), a.cancelCommand(), a.pauseCommand(), a.resumeCommand(), a.removeCommand())
	add(groupOperate, a.workersCommand(), a.coordinatorsCommand(), a.topCommand(), a.webCommand(), a.drainCommand(), a.cordonCommand(), a.uncordonCommand(), a.banCommand(), a.unbanCommand())
	add("", a.loginCommand(), a.logoutCommand(), a.configCommand(), a.versionCommand(), a.pickleCommand())
}

func (a *app) addRootFlags(root *cobra.Command) {
	flags := settings.Flags{FlagSet: root.PersistentFlags()}
	flags.BoolVar(&a.json, "json", false, "print JSON (for a job's result, use --output-format json)")
	flags.Choice(&a.logLevel, logName, "warn; info in coordinator and worker",
		"the lowest level to log", logLevels...)
	a.logFormat = "text"
	flags.Choice(&a.logFormat, "log-format", "", "the log format", logFormats...)
	flags.StringVar(&a.configPath, "config", "", "read settings from this `file`")
	complete(root, "log", logLevels...)
	complete(root, "log-format", logFormats...)
}

// rootArgs rejects an unknown command in args[0], and suggests a command with a similar name. If
// args[0] is a query or names a job file, the error suggests `millrace run` instead.
func rootArgs(cmd *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return nil
	case args[0] == "down":
		return usage(`unknown command "down": stop millrace up with Ctrl-C or kill, which also ends its workers; on Kubernetes, use kubectl delete`)
	case jobflags.IsQuery(args[0]):
		return usage(howToQuery)
	case jobflags.IsSQL(args[0]), jobflags.IsJobFile(args[0]):
		return usage("unknown command %q; to run this file: millrace run %s", args[0], args[0])
	}
	text := fmt.Sprintf("unknown command %q", args[0])
	if near := similarCommands(cmd, args[0]); len(near) > 0 {
		text += ": did you mean " + strings.Join(near, " or ") + "?"
	}
	return usage("%s%w", text, seeHelp{cmd})
}

// similarCommands returns the commands that the user may have meant by an unknown one. The typed word
// may be the start of a command's name, a misspelling of it, or another tool's name for the command.
func similarCommands(root *cobra.Command, typed string) (names []string) {
	for _, cmd := range root.Commands() {
		isTypo := jobspec.DidYouMean(typed, []string{cmd.Name()}, "") != ""
		isSimilar := isTypo || strings.HasPrefix(cmd.Name(), typed) || slices.Contains(cmd.SuggestFor, typed)
		if isSimilar && cmd.IsAvailableCommand() {
			names = append(names, cmd.Name())
		}
	}
	return names
}

// complete registers the values that a shell offers when the user presses Tab after the flag.
func complete(cmd *cobra.Command, flag string, values ...string) {
	err := cmd.RegisterFlagCompletionFunc(flag, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
	if err != nil {
		panic(err) // the flag doesn't exist
	}
}
