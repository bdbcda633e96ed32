// Package cli is the command line of Millrace. It is importable: a program of
// one's own with functions of one's own has the same commands by
//
//	func main() { cli.Main(worker.Keyed("words", words, add)) }
//
// What a flag means for a job, what goes to which output in which format, and
// what a process answers with is decided here; how a job runs is not.
//
// # Exit statuses
//
//	0    done; a coordinator or worker that was asked to stop, and has
//	1    the job failed or was cancelled, a refused query or output folder among
//	     the reasons; it is done, but has set records aside, and --allow-bad was not
//	     said; nobody answers; it is refused or not known
//	2    a wrong command line, job file or setting
//	130  interrupted (143 by SIGTERM); the second signal ends it at once
//
// When whoever reads the result goes away (`millrace run … | head`), the job is
// cancelled and the status is 0: they have what they wanted. Who waits for a job
// of a cluster (`submit --wait`, `watch`) and is interrupted leaves the job as it
// is. A worker's first signal drains it, its second stops it at once.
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
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/view"
	"github.com/millrace/millrace/worker"
)

// Exit statuses.
const (
	statusDone   = 0
	statusFailed = 1
	statusUsage  = 2
	statusSignal = 128 // and the signal's number
)

// Main runs the command line of the process, with functions that jobs can name,
// and ends the process.
func Main(functions ...worker.Function) {
	a := &app{stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr, flushTraces: func() {}}
	os.Exit(a.main(os.Args[1:], functions))
}

// app is the command line with what it reads and writes.
type app struct {
	stdin          *os.File
	stdout, stderr *os.File
	functions      *function.Registry

	json      bool   // JSON on standard output
	logLevel  string // as it was given; empty for the command's own
	logFormat string
	level     slog.Level

	command    string             // with those before it: millrace submit
	configPath string             // as it was given
	configFile string             // that was read; empty for none
	settings   []settings.Setting // of the command, once settled
	file       *settings.File     // the config file; nil for none

	patient atomic.Bool     // the second signal ends hurry, and only the third the process
	hurry   context.Context // ends with the second signal

	flushTraces func()
}

// exitError is an error with the exit status that it means. A nil err says that
// everything was told already.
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

// usage is an error of the command line or a job file.
func usage(format string, args ...any) error {
	return &exitError{statusUsage, fmt.Errorf(format, args...)}
}

// failed is an error of what the command did.
func failed(err error) error { return &exitError{statusFailed, err} }

func (a *app) main(args []string, functions []worker.Function) int {
	registry, err := function.NewRegistry(functions...)
	if err != nil {
		return a.report(usage("the functions of this program: %w", err))
	}
	a.functions = registry
	ctx, stop := a.untilSignal()
	defer stop()
	root := a.root()
	defer func() { a.flushTraces() }()
	help := &output{to: a.stdout} // whose errors cobra does not tell
	root.SetOut(help)
	root.SetArgs(args)
	return a.report(cmp.Or(root.ExecuteContext(ctx), help.err))
}

// twice is within what a second signal is the first: timeout(1) sends it to a process, and then to
// its group.
const twice = 20 * time.Millisecond

// untilSignal makes a context that ends with the first SIGINT or SIGTERM; the
// second one ends the process at once, unless the command is patient. SIGPIPE is
// taken so that a closed pipe is an error of the write; ignored, it would stay so
// in the commands that we run.
func (a *app) untilSignal() (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(context.Background())
	hurry, hasten := context.WithCancelCause(context.Background())
	a.hurry = hurry
	signals := make(chan os.Signal, 4)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	go func() {
		cancel(interrupted{<-signals})
		<-time.After(twice)
		for len(signals) > 0 {
			<-signals
		}
		second := interrupted{<-signals}
		if a.patient.Load() {
			hasten(second)
			second = interrupted{<-signals}
		}
		os.Exit(second.status())
	}()
	return ctx, func() { cancel(nil) }
}

// interrupted says by which signal.
type interrupted struct{ by os.Signal }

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

// report tells of an error, and what to exit with.
func (a *app) report(err error) int {
	if err == nil {
		return statusDone
	}
	var f *exitError
	switch known := errors.As(err, &f); {
	case a.isUnwritten(err) && isClosedPipe(err):
		return statusDone // whoever read has enough
	case !known && a.isUnwritten(err):
		f = &exitError{statusFailed, err}
	case !known:
		f = &exitError{statusUsage, err} // cobra's own: unknown commands and flags
	}
	var faults api.Faults
	switch {
	case f.err == nil:
	case errors.As(f.err, &faults):
		a.tellFaults(faults)
	default:
		fmt.Fprintf(a.stderr, "millrace: %s\n", view.PlainLines(f.err.Error()))
	}
	return f.status
}

// isUnwritten says that an error is of writing to standard output.
func (a *app) isUnwritten(err error) bool {
	broken, ok := errors.AsType[*fs.PathError](err)
	return ok && broken.Op == "write" && broken.Path == a.stdout.Name()
}

// The groups of commands in the help, in the order in which somebody new needs
// them.
const (
	groupHere    = "here"
	groupCluster = "cluster"
	groupJobs    = "jobs"
	groupFleet   = "fleet"
)

// root is the command without which there is none.
func (a *app) root() *cobra.Command {
	root := &cobra.Command{
		Use:   "millrace",
		Short: "Run a query, a program or a function over many files",
		Long: `Millrace runs a query, a program or a Python function over your files, on every
core of one machine or on many machines. It splits the input into batches,
retries failed batches, and returns the results in order.`,
		Example: `  # Run a query over all files, a program for each file, or a job file
  millrace run --sql 'SELECT max(bytes) FROM input' 'logs/*.csv'
  millrace run --command 'wc -w' 'books/**/*.txt'
  millrace run job.yaml

  # Start a cluster and submit a job, each in its own terminal
  millrace coordinator
  millrace worker --data-root /data
  millrace submit --wait job.yaml

  # See more examples and all job options
  millrace run --help

Exit statuses:
  0    success
  1    the job or the command failed, or bad records were set aside
  2    invalid command line, job file or setting
  130  interrupted (143 for SIGTERM)`,
		SilenceErrors: true, SilenceUsage: true, SuggestionsMinimumDistance: 2,
		Args: rootArgs,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Name() == cobra.ShellCompRequestCmd {
				return nil // fetchNames loads the settings of the command that is being completed
			}
			a.command = cmd.CommandPath()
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
		return usage("%w%s\nSee: %s --help", err, nearFlag(cmd, err), cmd.CommandPath())
	})
	version := root.Flags().BoolP("version", "v", false, "print the version")
	root.RunE = func(cmd *cobra.Command, _ []string) error {
		if *version {
			return a.printVersion()
		}
		return cmd.Help()
	}
	root.SetUsageTemplate(usageTemplate(root))
	a.addCommands(root)
	a.addCompletions(root)
	addShortHelp(root)
	return root
}

// nearFlag asks whether another flag was meant than one that is not there.
func nearFlag(cmd *cobra.Command, err error) string {
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return ""
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) { names = append(names, "--"+f.Name) })
	if near := api.DidYouMean("--"+unknown.GetSpecifiedName(), names, ""); near != "" {
		return ": " + near
	}
	return ""
}

func (a *app) addCommands(root *cobra.Command) {
	root.AddGroup(&cobra.Group{ID: groupHere, Title: "Run a job on this machine:"},
		&cobra.Group{ID: groupCluster, Title: "Set up a cluster:"},
		&cobra.Group{ID: groupJobs, Title: "Run jobs on a cluster:"},
		&cobra.Group{ID: groupFleet, Title: "Operate a cluster:"})
	add := func(group string, cmds ...*cobra.Command) {
		for _, cmd := range cmds {
			cmd.GroupID = group
		}
		root.AddCommand(cmds...)
	}
	add(groupHere, a.runCommand(), a.checkCommand(), a.schemaCommand())
	add(groupCluster, a.coordinatorCommand(), a.workerCommand(), a.storeCommand(), a.certsCommand(), a.tokenCommand())
	add(groupJobs, a.submitCommand(), a.updateCommand(), a.listCommand(), a.getCommand(), a.watchCommand(), a.explainCommand(),
		a.resultCommand(), a.logsCommand(), a.retryCommand(), a.deadCommand(), a.replayCommand(), a.cancelCommand(), a.pauseCommand(), a.resumeCommand(), a.removeCommand())
	add(groupFleet, a.workersCommand(), a.coordinatorsCommand(), a.topCommand(), a.webCommand(), a.drainCommand(), a.cordonCommand(), a.uncordonCommand(), a.banCommand(), a.unbanCommand())
	add("", a.loginCommand(), a.logoutCommand(), a.configCommand(), a.versionCommand())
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

// rootArgs refuses what is no command, and knows a job file without its command.
func rootArgs(cmd *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return nil
	case jobflags.IsJobFile(args[0]):
		return usage("unknown command %q; to run a job file: millrace run %s", args[0], args[0])
	}
	text := fmt.Sprintf("unknown command %q", args[0])
	if near := cmd.SuggestionsFor(args[0]); len(near) > 0 {
		text += ": did you mean " + strings.Join(near, " or ") + "?"
	}
	return usage("%s\nSee: %s --help", text, cmd.CommandPath())
}

// complete names the values of a flag, for shells.
func complete(cmd *cobra.Command, flag string, values ...string) {
	err := cmd.RegisterFlagCompletionFunc(flag, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
	if err != nil {
		panic(err) // a flag that is not there
	}
}
