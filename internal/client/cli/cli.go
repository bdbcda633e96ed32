// Package cli is Millrace's command line. It parses flags and settings, calls the other packages,
// and decides what is printed and the exit status. Each command is in a file named cmd_NAME.go;
// package view has the texts about jobs and workers.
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
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/cluster/supervisor"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/engine/temp"
	"github.com/millrace/millrace/worker"
)

// Exit statuses.
const (
	statusDone   = 0
	statusFailed = 1
	statusUsage  = 2
	statusSignal = 128 // plus the signal's number
)

// The command line owns its process, so it may tune other libraries. A program that calls worker.Run keeps its own
// settings.
func init() {
	duckdb.ReturnMemory()
}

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

	expiryWarning sync.Once                   // see warnOfExpiry
	bar           atomic.Pointer[progressBar] // the progress bar that warnings must not garble; nil if there is none

	events      eventLog
	flushTraces func()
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
		return a.report(usage("the functions of this binary: %w", err))
	}
	a.functions = registry
	ctx, stop := a.untilSignal()
	defer stop()
	a.events.interrupt = ctx
	if supervisor.IsChild() {
		return a.childMain(ctx)
	}
	// Exit if DuckDB exceeds its limits. Even a client that only parses a query must not keep running while a
	// statement uses up its memory.
	duckdb.DefaultLimits.Exceeded = func(err error) {
		status := a.report(usage("%w", err))
		temp.Abandon()
		os.Exit(status)
	}
	root := a.rootFor(args)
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
	return a.report(a.endEvents(ctx, cmd, cmp.Or(err, help.Err())))
}

// forParser rewrites the arguments that the flag parser would misread.
func forParser(root *cobra.Command, args []string) ([]string, error) {
	args, err := jobflags.ProtectLists(root, jobflags.JoinOptionalValues(args))
	return protectComments(args), err
}

// checkRepeats returns an error if a single-valued flag is given twice.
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

// commaLists names the flags that take a single comma-separated list.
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

// errStuck is the error that abandonAfter returns when it gives up on a task.
var errStuck = errors.New("it was still blocked after the signal")

// abandonAfter runs a task that may block forever, and returns the task's error. After ctx has ended, abandonAfter
// waits at most for the grace period. If the task is still blocked then, abandonAfter returns errStuck and leaves
// the task running.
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

// interrupted is the error for a SIGINT or SIGTERM. When a signal cancels a context, context.Cause returns this
// error.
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

// root builds the command tree.
func (a *app) root() *cobra.Command { return a.rootWith(a.addCommands) }

// rootFor returns the root command for a command line. For `millrace run` it leaves out the other commands, because
// declaring their flags would be a noticeable part of a short job.
func (a *app) rootFor(args []string) *cobra.Command {
	if len(args) == 0 || args[0] != runName {
		return a.root()
	}
	return a.rootWith(func(root *cobra.Command) { root.AddCommand(a.runCommand()) })
}

// rootWith returns the root command, with the commands that addCommands adds to it.
func (a *app) rootWith(addCommands func(root *cobra.Command)) *cobra.Command {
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
		Args:              rootArgs,
		PersistentPreRunE: a.beforeCommand,
	}
	root.SetIn(a.stdin)
	root.SetOut(a.stdout)
	root.SetErr(a.stderr)
	a.addRootFlags(root)
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if args := cmd.Flags().Args(); cmd == root && len(args) > 0 && otherSpellings[args[0]] != "" {
			return rootArgs(cmd, args) // report the unknown command instead of its flag
		}
		return usage("%w%s%w", withFlagNote(err), suggestFlag(cmd, err), seeHelp{cmd})
	})
	version := root.Flags().BoolP("version", "v", false, "print the version")
	root.RunE = func(cmd *cobra.Command, _ []string) error {
		if *version {
			return a.printVersion()
		}
		if info, err := a.stdin.Stat(); err == nil && info.Mode().IsRegular() && info.Size() > 0 {
			// The user probably redirected a query to standard input, as in `millrace <report.sql`. Fail, because
			// printing the help with status 0 would look like success.
			return usage(howToQuery)
		}
		return cmd.Help()
	}
	root.SetUsageTemplate(usageTemplate(root))
	addCommands(root)
	a.addCompletions(root)
	addShortHelp(root)
	return root
}

// beforeCommand runs before every command. It checks for repeated flags, loads the settings and sets up tracing.
func (a *app) beforeCommand(cmd *cobra.Command, _ []string) error {
	if cmd.Name() == cobra.ShellCompRequestCmd {
		return nil // tab completion is running; fetchNames loads the settings later
	}
	if cmd.Name() == "pickle" {
		return nil // this command has no settings
	}
	a.command = cmd.CommandPath()
	if err := a.checkRepeats(cmd); err != nil {
		return usage("%w", err)
	}
	if err := a.loadSettings(cmd); err != nil {
		return err
	}
	return a.sendTraces()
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
	add("Manage jobs, on this machine or on a cluster:", a.listCommand(), a.getCommand(), a.retryCommand(), a.deadCommand(), a.logsCommand(),
		a.resultCommand(), a.webCommand(), a.reportCommand(), a.replayCommand(), a.cancelCommand(), a.removeCommand())
	add("Use a cluster:", a.upCommand(), a.submitCommand(), a.topCommand(), a.workersCommand(), a.pauseCommand(), a.resumeCommand(),
		a.updateCommand(), a.loginCommand(), a.logoutCommand())
	add("Operate a cluster:", a.coordinatorCommand(), a.workerCommand(), a.adminCommand())
	root.AddCommand(a.configCommand(), a.versionCommand(), a.pickleCommand())
	root.SetHelpCommand(helpCommand(root))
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

// complete registers the values that a shell offers when the user presses Tab after the flag.
func complete(cmd *cobra.Command, flag string, values ...string) {
	err := cmd.RegisterFlagCompletionFunc(flag, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
	if err != nil {
		panic(err) // the flag doesn't exist
	}
}
