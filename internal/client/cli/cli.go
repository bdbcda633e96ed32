// Package cli implements Millrace's command line. It parses flags and settings, calls the packages that do the work,
// and decides what is printed and with which status the process exits. It leaves running a job to package runner, and
// the formatting of jobs and workers to package view.
//
// Each command is in a file named cmd_NAME.go; cmd_run.go and cmd_submit.go describe the path of a job. The other files
// are grouped by prefix: flags_ (shared flags), help_, jobs_ (finding existing jobs), report_ (progress and outcome),
// and run_, up_ and worker_ (parts of those commands).
//
// # Exit statuses
//
//	0    success, or a coordinator or worker stopped as requested
//	1    the job failed or was cancelled; its result lacks more than --max-bad allows;
//	     or a call to the coordinator failed
//	2    invalid command line, job file or setting
//	130  interrupted (143 for SIGTERM); a second signal exits immediately
//
// If the reader of a result closes the pipe, as in `millrace run … | head`, the job is cancelled and
// the status is 0. Interrupting `submit --wait` or `get --watch` leaves the job running. A worker finishes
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
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	_ "time/tzdata" // many container images have no time zones

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/pool/ssh"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/cluster/supervisor"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/worker"
	_ "github.com/millrace/millrace/worker/drivers/all" // the command line has every driver
)

// Exit statuses.
const (
	exitSuccess    = 0
	exitFailure    = 1
	exitUsage      = 2
	exitSignalBase = 128 // plus the signal's number
)

// Main runs the process's command line, and exits. Jobs can call the given functions by name.
func Main(functions ...worker.Function) { exitProcess(Run(os.Args[1:], functions...)) }

// Run runs a command line, and returns its exit status. It takes over the process's signals and logger.
func Run(args []string, functions ...worker.Function) int {
	a := &app{stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr, flushTraces: func() {}}
	return a.runCommandLine(args, functions)
}

// app is the state of one invocation: its standard streams, global flags and settings.
type app struct {
	stdin          *os.File
	stdout, stderr *os.File
	functions      *function.Registry

	wantsJSON      bool   // from --json: print JSON instead of text
	logLevelFlag   string // from --log; empty for the command's default
	logFormat      string
	minLogLevel    slog.Level
	logsFinalError bool // the error with which the process exits is a JSON log line; see requestsJSONServiceLog

	commandPath      string               // the running command's full name, such as "millrace dead list"
	configFlag       string               // from --config
	configFilePath   string               // the path of the config file in use; empty if there is none
	resolvedSettings []settings.Setting   // each setting's value, and where that value came from
	parsedConfig     *settings.ConfigFile // the parsed config file; nil if there is none

	// drainsOnSignal is true if the command is `millrace worker`. After the first SIGINT or SIGTERM, a worker
	// finishes its running batches. The second signal cancels the context forceStopCtx, and the third exits
	// the process.
	drainsOnSignal atomic.Bool
	forceStopCtx   context.Context // cancelled when a draining worker must stop immediately

	rawArgs []string // the command line

	certExpiryWarningOnce sync.Once                   // see warnIfCertExpiresSoon
	progressBar           atomic.Pointer[progressBar] // the progress bar that warnings must not garble; nil if there is none

	eventLog    eventLog
	flushTraces func()
}

// exitError is an error with an exit status. If err is nil, the message was already printed.
type exitError struct {
	status int
	err    error
}

func (e *exitError) Error() string {
	if e.err == nil {
		return fmt.Sprintf("exit status %d", e.status)
	}
	return e.err.Error()
}

func (e *exitError) Unwrap() error { return e.err }

// usageErrorf returns an error for an invalid command line, job file or setting.
func usageErrorf(format string, args ...any) error {
	return &exitError{exitUsage, fmt.Errorf(format, args...)}
}

// failureError wraps err so that the process exits with status 1.
func failureError(err error) error { return &exitError{exitFailure, err} }

// runCommandLine sets up the process, runs the command that args select, and returns the exit status.
func (a *app) runCommandLine(args []string, functions []worker.Function) int {
	registry, err := function.NewRegistry(functions...)
	if err != nil {
		return a.reportError(usageErrorf("the functions of this binary: %w", err))
	}
	a.functions = registry

	ctx, stop := a.cancelOnSignal()
	defer stop()
	a.eventLog.signalCtx = ctx
	if supervisor.IsChild() {
		return a.workerChildMain(ctx)
	}

	// Exit if DuckDB exceeds its limits. Even a client that only parses a query must not keep running while a
	// statement uses up its memory.
	duckdb.DefaultPlanningLimits.OnExceeded = func(err error) {
		status := a.reportError(usageErrorf("%w", err))
		temp.RemoveActiveFolders()
		os.Exit(status)
	}

	root := a.rootCommandForArgs(args)
	defer func() { a.flushTraces() }()
	// Cobra ignores write errors when it prints the help, so this writer remembers them.
	help := output.New(a.stdout, nil)
	root.SetOut(help)

	a.rawArgs = args
	if args, err = rewriteArgsForParser(root, args); err != nil {
		return a.reportError(usageErrorf("%w", err))
	}
	root.SetArgs(args)

	hasTunnel := ssh.HasTunnel()
	cmd, err := root.ExecuteContextC(ctx)
	// The ssh launcher recognizes its worker's final error by the prefix, so that error must remain plain text.
	a.logsFinalError = a.requestsJSONServiceLog(cmd) && !hasTunnel
	if cmd.Name() == workerCommandName && cmd.Parent() == root {
		// A pool shows only the last line of a failed worker's output.
		err = joinErrorLines(err)
	}
	return a.reportError(a.closeEventLog(ctx, cmd, cmp.Or(err, help.Err())))
}

// rewriteArgsForParser rewrites the arguments that the flag parser would misread.
func rewriteArgsForParser(root *cobra.Command, args []string) ([]string, error) {
	args, err := jobflags.EscapeValueLists(root, jobflags.JoinOptionalFlagValues(args))
	return escapeSQLCommentArgs(args), err
}

// checkRepeatedFlags returns an error if a single-valued flag is given twice.
func (a *app) checkRepeatedFlags(cmd *cobra.Command) error {
	args, err := rewriteArgsForParser(cmd.Root(), a.rawArgs)
	if err != nil {
		return err
	}
	err = settings.CheckRepeatedFlags(cmd.Flags(), args)
	if twice, ok := errors.AsType[*settings.RepeatedFlagError](err); ok && slices.Contains(commaListFlags, twice.Flag.Name) {
		return fmt.Errorf("--%s is given twice, but takes one list: join the values with commas", twice.Flag.Name)
	}
	return err
}

// commaListFlags names the flags that take a single comma-separated list.
var commaListFlags = []string{"types", "columns", "partition-by", "ok-exit", "ssh", "gpu-devices"}

// duplicateSignalWindow is the period after the first SIGINT or SIGTERM in which further signals are ignored.
// The timeout(1) command sends its signal twice: to the process, and then to the process group.
const duplicateSignalWindow = 20 * time.Millisecond

// cancelOnSignal returns a context that is cancelled by the first SIGINT or SIGTERM. The second signal exits the
// process. In `millrace worker`, the second signal cancels a.forceStopCtx instead, and the third exits the process.
//
// cancelOnSignal also catches SIGPIPE, so that a write to a closed pipe returns an error. Ignoring
// SIGPIPE would have the same effect, but child processes would then ignore the signal too.
func (a *app) cancelOnSignal() (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(context.Background())
	forceStopCtx, forceStop := context.WithCancelCause(context.Background())
	a.forceStopCtx = forceStopCtx

	signals := make(chan os.Signal, 4)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)

	go func() {
		cancel(signalError{<-signals})
		// Discard duplicates of the first signal.
		<-time.After(duplicateSignalWindow)
		for len(signals) > 0 {
			<-signals
		}

		second := signalError{<-signals}
		if a.drainsOnSignal.Load() {
			forceStop(second)
			second = signalError{<-signals}
		}

		a.eventLog.closeBeforeForcedExit(second)
		os.Exit(second.exitStatus())
	}()
	return ctx, func() { cancel(nil) }
}

// cancelOnHangup returns a context that is also cancelled when the terminal closes, except under nohup.
func cancelOnHangup(parent context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(parent)
	hangups := make(chan os.Signal, 1)
	if !signal.Ignored(syscall.SIGHUP) {
		signal.Notify(hangups, syscall.SIGHUP)
	}

	go func() {
		select {
		case sig := <-hangups:
			cancel(signalError{sig})
		case <-ctx.Done():
		}
	}()
	return ctx, func() { signal.Stop(hangups); cancel(nil) }
}

// errBlockedAfterSignal is the error that runWithGracePeriod returns when it gives up on a task.
var errBlockedAfterSignal = errors.New("it was still blocked after the signal")

// runWithGracePeriod runs a task that may block forever, and returns the task's error. After ctx has ended,
// runWithGracePeriod waits at most for the grace period. If the task is still blocked then, runWithGracePeriod returns
// errBlockedAfterSignal and leaves the task running.
func runWithGracePeriod(ctx context.Context, grace time.Duration, task func() error) error {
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
		return errBlockedAfterSignal
	}
}

// signalError is the error for a SIGINT or SIGTERM. When a signal cancels a context, context.Cause returns this
// error.
type signalError struct{ signal os.Signal }

// signalExitStatus reports whether a signal has cancelled ctx. If so, it also returns the exit status
// for that signal.
func signalExitStatus(ctx context.Context) (int, bool) {
	signal, ok := errors.AsType[signalError](context.Cause(ctx))
	return signal.exitStatus(), ok
}

func (e signalError) Error() string {
	if e.signal == os.Interrupt {
		return "interrupted"
	}
	return "interrupted: " + e.signal.String()
}

func (e signalError) exitStatus() int {
	if number, ok := e.signal.(syscall.Signal); ok {
		return exitSignalBase + int(number)
	}
	return exitFailure
}

// reportError prints err to standard error, and returns the process's exit status for err.
func (a *app) reportError(err error) int {
	if err == nil {
		return exitSuccess
	}

	var exitErr *exitError
	switch known := errors.As(err, &exitErr); {
	case a.isStdoutError(err) && isClosedPipe(err):
		return exitSuccess // the next program in the pipeline, such as head, has read enough
	case !known && a.isStdoutError(err):
		exitErr = &exitError{exitFailure, err}
	case !known:
		exitErr = &exitError{exitUsage, err} // from cobra: an unknown command or flag
	}

	var faults jobspec.Faults
	switch {
	case exitErr.err == nil: // the command has already printed its message
	case a.logsFinalError:
		slog.New(slog.NewJSONHandler(a.stderr, nil)).Error(exitErr.err.Error())
	case errors.As(exitErr.err, &faults):
		a.printJobFileErrors(faults)
	default:
		fmt.Fprintln(a.stderr, protocol.FatalErrorPrefix+view.SanitizeError(exitErr.err.Error()))
	}
	return exitErr.status
}

// isStdoutError reports whether an error comes from writing to standard output.
func (a *app) isStdoutError(err error) bool {
	pathErr, ok := errors.AsType[*fs.PathError](err)
	return ok && pathErr.Op == "write" && pathErr.Path == a.stdout.Name()
}

// rootCommand builds the command tree.
func (a *app) rootCommand() *cobra.Command { return a.buildRootCommand(a.addCommands) }

// rootCommandForArgs returns the root command for a command line. For `millrace run` it leaves out the other commands,
// because declaring their flags would be a noticeable part of a short job.
func (a *app) rootCommandForArgs(args []string) *cobra.Command {
	if len(args) == 0 || args[0] != runCommandName {
		return a.rootCommand()
	}
	return a.buildRootCommand(func(root *cobra.Command) { root.AddCommand(a.runCommand()) })
}

// buildRootCommand returns the root command, with the commands that addCommands adds to it.
func (a *app) buildRootCommand(addCommands func(root *cobra.Command)) *cobra.Command {
	root := &cobra.Command{
		Use:   "millrace",
		Short: "Run a query, a program or a function over many files",
		Long: `Millrace runs a query, a program or a Python function over your files, on every
core of one machine or on many machines. It splits the input into batches and
retries those that fail. By default, results keep the order of the input. After
a join, a window, GROUP BY or DISTINCT, you need ORDER BY for a fixed order.`,
		Example: `  # Run a query over all files, a program for each file, or a job file
  millrace run "SELECT max(bytes) FROM 'logs/*.csv'"
  millrace run --command 'wc -w' 'books/**/*.txt'
  millrace run job.yaml

  # Start a cluster and submit a job, each in its own terminal
  millrace coordinator
  millrace worker --data-root /data --allow-command '*'
  millrace submit --wait job.yaml

  # See more examples, the flags of a job, and further help topics
  millrace run --help

Exit statuses:
  0    success, even if bad records were skipped within the --max-bad limit
  1    the job or command failed, or input was left out for another reason
  2    invalid command line, job file or setting
  130  interrupted (143 for SIGTERM)`,
		SilenceErrors: true, SilenceUsage: true,
		Args:              checkRootArgs,
		PersistentPreRunE: a.prepareCommand,
	}

	root.SetIn(a.stdin)
	root.SetOut(a.stdout)
	root.SetErr(a.stderr)
	a.addRootFlags(root)
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if args := cmd.Flags().Args(); cmd == root && len(args) > 0 && commandCorrections[args[0]] != "" {
			return checkRootArgs(cmd, args) // report the unknown command instead of its flag
		}
		return usageErrorf("%w%s%w", withUnknownFlagNote(err), suggestFlag(cmd, err), helpHintError{cmd})
	})

	version := root.Flags().BoolP("version", "v", false, "print the version")
	root.RunE = func(cmd *cobra.Command, _ []string) error {
		if *version {
			return a.printVersion()
		}
		if info, err := a.stdin.Stat(); err == nil && info.Mode().IsRegular() && info.Size() > 0 {
			// The user probably redirected a query to standard input, as in `millrace <report.sql`. Fail, because
			// printing the help with status 0 would look like success.
			return usageErrorf(queryNeedsCommandAdvice)
		}
		return cmd.Help()
	}

	root.SetUsageTemplate(usageTemplate(root))
	addCommands(root)
	a.addArgCompletions(root)
	addShortHelp(root)
	return root
}

// prepareCommand runs before every command. It checks for repeated flags, loads the settings and sets up tracing.
func (a *app) prepareCommand(cmd *cobra.Command, _ []string) error {
	if cmd.Name() == cobra.ShellCompRequestCmd {
		return nil // tab completion is running; fetchCompletions loads the settings later
	}
	if cmd.Name() == "pickle" {
		return nil // this command has no settings
	}

	a.commandPath = cmd.CommandPath()
	if err := a.checkRepeatedFlags(cmd); err != nil {
		return usageErrorf("%w", err)
	}
	if err := a.loadSettings(cmd); err != nil {
		return err
	}
	if a.requestsJSONServiceLog(cmd) {
		a.routeLibraryLogs()
	}
	return a.startTraceExporter()
}

// The help lists commands in the order in which they are added.
func init() { cobra.EnableCommandSorting = false }

// addCommands adds the commands in the order in which a new user needs them.
func (a *app) addCommands(root *cobra.Command) {
	add := func(title string, cmds ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: title, Title: title})
		for _, cmd := range cmds {
			cmd.GroupID = title
		}
		root.AddCommand(cmds...)
	}

	add("Run a job on this machine:", a.runCommand(), a.describeCommand(), a.checkCommand())
	add("Manage jobs, on this machine or on a cluster:",
		a.listCommand(), a.getCommand(), a.retryCommand(), a.deadLettersCommand(), a.logsCommand(), a.resultCommand(),
		a.webCommand(), a.reportCommand(), a.replayCommand(), a.cancelCommand(), a.removeCommand())
	add("Use a cluster:",
		a.upCommand(), a.submitCommand(), a.topCommand(), a.workersCommand(), a.pauseCommand(), a.resumeCommand(),
		a.updateCommand(), a.loginCommand(), a.logoutCommand())
	add("Operate a cluster:", a.coordinatorCommand(), a.workerCommand(), a.adminCommand())
	root.AddCommand(a.configCommand(), a.versionCommand(), a.pickleCommand(), a.endpointCommand(), a.labelLeaderCommand())
	root.SetHelpCommand(helpCommand(root))
}

func (a *app) addRootFlags(root *cobra.Command) {
	flags := settings.Flags{FlagSet: root.PersistentFlags()}
	flags.BoolVar(&a.wantsJSON, "json", false, "print JSON (for a job's result, use --output-format json)")
	flags.AddChoice(&a.logLevelFlag, logLevelFlagName, "warn; info in coordinator, worker and up kubernetes",
		"the lowest level to log", logLevels...)
	a.logFormat = "text"
	flags.AddChoice(&a.logFormat, "log-format", "", "the log format", logFormats...)
	flags.StringVar(&a.configFlag, "config", "", "read settings from this `file`")
	addFlagCompletions(root, "log", logLevels...)
	addFlagCompletions(root, "log-format", logFormats...)
}

// addFlagCompletions registers the values that a shell offers when the user presses Tab after the flag.
func addFlagCompletions(cmd *cobra.Command, flag string, values ...string) {
	err := cmd.RegisterFlagCompletionFunc(flag, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
	if err != nil {
		panic(err) // the flag doesn't exist
	}
}
