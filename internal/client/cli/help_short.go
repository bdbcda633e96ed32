package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// maxShortHelpLines is the maximum number of lines that -h prints. If a command's full help is no longer
// than this, -h prints the full help.
const maxShortHelpLines = 42

// shortHelpFlag is a flag's name and its one-line description in the short help (-h).
type shortHelpFlag struct{ name, usage string }

// shortHelpJobFlags are the flags that both `run -h` and `submit -h` show.
var shortHelpJobFlags = []shortHelpFlag{
	{"sql", "run a DuckDB query over the table input"},
	{"command", "run a program for each file or batch"},
	{"python", "call a Python function for each record"},
	{"shell", "allow pipes and variables in --command"},
	{"table", "add another file as a table for the query"},
	{"output", "write to a file (a.csv) or a folder (out/, or 'lake/*.parquet' to set its format)"},
	{"format", "the input's format, if it is not detected"},
	{"max-bad", "allow up to N bad records as dead letters"},
	{"follow", "keep reading as the input grows"},
	{"batch", "the batch size, such as 100 (records) or 64MB"},
	{"delay", "the time between batches, such as 500ms"},
	{"latency", "make the job a stream, with this target latency"},
	{"explain", "show the plan without running the job"},
}

var (
	shortHelpServerFlag = shortHelpFlag{"server", "the coordinator's address"}
	shortHelpJSONFlag   = shortHelpFlag{"json", "print JSON"}
	shortHelpConfigFlag = shortHelpFlag{"config", "read settings from this file"}
)

// shortHelpFlagsByCommand maps a command to the flags that its short help (-h) shows. A command without an entry
// shows all of its own flags, except --pki and --tls-*.
var shortHelpFlagsByCommand = map[string][]shortHelpFlag{
	"millrace run": slices.Concat(shortHelpJobFlags, []shortHelpFlag{
		{"each-line", "run the program once for each line"},
		{"output-name", "the name of each output file ({out}), such as {stem}.png"},
		{"incremental", "read only what is new since the last run"},
		{"concurrency", "run this many programs or calls at once"},
		{"ssh", "run the batches on these machines"},
		{"retries", "retry a failure this many times"},
		{"timeout", "time limit per invocation or call, as in 30s"},
		{"quiet", "print only warnings and errors"},
	}),
	"millrace describe": {
		{"format", "the input's format, if it is not detected"},
		{"types", "override the detected column types"},
		{"csv-delimiter", "the field separator, if it is not detected"},
		{"csv-header", "the first line is a header; =false if it is data"},
		{"csv-null", "a value that means NULL, such as NA"},
		{"max-bad", "allow up to N bad records as dead letters"},
		shortHelpJSONFlag,
	},
	"millrace submit": slices.Concat([]shortHelpFlag{
		{"wait", "wait for the job, and print its result"},
		{"upload", "upload files that the workers can't see"},
		{"keep", "keep the result this long (usual default: 1h)"},
		shortHelpServerFlag,
	}, shortHelpJobFlags),
	"millrace get": {
		{"watch", "show the job's progress until it ends"},
		{"explain", "show the job's plan, and why it is waiting"},
		{"leases", "list the running batches"},
		{"store", "the --store that the run used"},
		shortHelpServerFlag, shortHelpJSONFlag,
	},
	"millrace retry": {
		{"timeout", "time limit per invocation or call, as in 30s"},
		{"max-bad", "allow up to N bad records as dead letters"},
		{"retries", "retry a failure this many times"},
		{"concurrency", "run this many programs or calls at once"},
		{"rate", "start at most this many calls or invocations"},
		{"env", "set a variable for the program or function"},
		{"ssh", "continue on these machines"},
		{"store", "the --store that the run used"},
		shortHelpServerFlag,
	},
	"millrace update": {
		{"delay", "the time between batches; 0 for none"},
		{"rate", "maximum rate of calls, as in 5/s; 0 for no limit"},
		{"concurrency", "maximum programs or calls at once; 0 for the default"},
		{"timeout", "time limit per invocation or call; 0 for none"},
		{"priority", "jobs with a higher priority run first"},
		{"weight", "the job's share among your jobs of that priority"},
		{"sql", "a stream's new query"},
		{"since", "reread a stream's input only from this time on"},
		shortHelpServerFlag,
	},
	"millrace coordinator": {
		{"listen", "the address for clients and workers"},
		{"pki", "serve other machines, with these keys"},
		{"store", "where to keep jobs and results"},
		{"join", "another coordinator's gossip address"},
		{"advertise", "the address that other machines use"},
		{"keep-for", "how long to keep an ended job and its result"},
		{"quota", "limit the slots that a user can use at once"},
		{"metrics", "serve Prometheus metrics on this address"},
	},
	"millrace worker": {
		{"join", "a coordinator's gossip address"},
		{"token", "join with this token or token file"},
		{"data-root", "let jobs use the files below this folder"},
		{"allow-command", "let jobs run this program; * allows all"},
		{"python-env", "let jobs run Python in this venv"},
		{"function", "offer this Python function by name"},
		{"slots", "run this many batches at once"},
		{"max-memory", "the memory limit for batches"},
		{"temp-dir", "the folder for temporary files"},
		{"name", "the worker's unique name"},
		{"label", "add a label that jobs can require"},
		{"metrics", "serve Prometheus metrics on this address"},
	},
	"millrace config coordinator": {shortHelpConfigFlag, shortHelpJSONFlag},
	"millrace config worker":      {shortHelpConfigFlag, shortHelpJSONFlag},
	"millrace config submit":      {shortHelpConfigFlag, shortHelpJSONFlag},
}

// shortHelpCommands are the commands that millrace -h shows.
var shortHelpCommands = []string{
	"run", "describe", "check", "list", "get", "retry", "logs", "result", "cancel", "up", "submit", "update", "top", "workers", "coordinator", "worker",
}

// addShortHelp makes -h print a short help for every command whose full help has more than
// maxShortHelpLines lines. Cobra treats -h and --help as the same flag, so the help function looks for
// "--help" in the raw arguments.
func addShortHelp(root *cobra.Command) {
	full := root.HelpFunc()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		wantsShort := cmd.Flags().Changed("help") && !slices.Contains(args, "--help")
		if wantsShort && lineCount(cmd.Long+"\n\n"+cmd.UsageString()) > maxShortHelpLines {
			fmt.Fprint(cmd.OutOrStdout(), formatShortHelp(cmd))
		} else {
			full(cmd, args)
		}
	})
}

// formatShortHelp returns the text for -h: the usage line, the examples that fit in maxShortHelpLines lines, and
// cmd's most used flags. For the root command, the text lists shortHelpCommands instead of flags.
func formatShortHelp(cmd *cobra.Command) string {
	var line, tail string
	if cmd.HasParent() {
		line = cmd.UseLine()
		tail = fmt.Sprintf("Common flags:\n%s\nFor details and more flags, run: %s --help\n", formatShortHelpFlags(cmd), cmd.CommandPath())
	} else {
		line = "millrace COMMAND [flags]"
		tail = fmt.Sprintf("Common commands:\n%s\nFor all commands, run: millrace --help\nFor one command, run: millrace COMMAND -h\n", formatShortHelpCommands(cmd))
	}

	head := fmt.Sprintf("%s.\n\nUsage:\n  %s\n\nExamples:\n", cmd.Short, line)
	for example := range strings.SplitSeq(cmd.Example, "\n\n") {
		example += "\n\n"
		if lineCount(head+example+tail) <= maxShortHelpLines {
			head += example
		}
	}
	return head + tail
}

func formatShortHelpFlags(cmd *cobra.Command) string {
	set := pflag.NewFlagSet("", pflag.ContinueOnError)
	set.SortFlags = false
	common, listed := shortHelpFlagsByCommand[cmd.CommandPath()]
	if cmd.Parent().Name() == upCommandName && !listed {
		common = shortHelpUpFlags
	} else if !listed {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if f.Name != "help" && !slices.Contains(clientFlagNames, f.Name) {
				set.AddFlag(f)
			}
		})
		common = []shortHelpFlag{shortHelpServerFlag, shortHelpJSONFlag}
	}

	for _, c := range common {
		if f := cmd.Flag(c.name); f != nil {
			set.AddFlag(c.toPFlag(f))
		}
	}
	return set.FlagUsagesWrapped(helpWidth)
}

// toPFlag returns a copy of f for the short help. The copy has the one-line description, and shows no default value.
func (s shortHelpFlag) toPFlag(f *pflag.Flag) *pflag.Flag {
	placeholder, _ := pflag.UnquoteUsage(f)
	return &pflag.Flag{Name: f.Name, Shorthand: f.Shorthand, Usage: s.usage, Value: helpOnlyFlagValue(placeholder)}
}

// helpOnlyFlagValue is a pflag.Value that is used only for printing help. Its text is the word that
// follows the flag's name, such as "file" in "--output file".
type helpOnlyFlagValue string

func (helpOnlyFlagValue) String() string   { return "" }
func (helpOnlyFlagValue) Set(string) error { return errors.ErrUnsupported }
func (v helpOnlyFlagValue) Type() string   { return string(v) }

func formatShortHelpCommands(root *cobra.Command) string {
	var b strings.Builder
	for _, name := range shortHelpCommands {
		if cmd, _, err := root.Find([]string{name}); err == nil {
			fmt.Fprintf(&b, "  %-12s %s\n", name, cmd.Short)
		}
	}
	return b.String()
}

func lineCount(text string) int { return strings.Count(text, "\n") }
