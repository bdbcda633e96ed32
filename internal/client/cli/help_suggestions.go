package cli

import (
	"cmp"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// This file suggests the command or flag that the user probably meant when they typed an unknown one.

// flagSuggestion describes flags that users type by mistake, often because another tool has them, and the advice to
// give.
type flagSuggestion struct {
	mistakenFlags string // the mistaken flags' names, separated by spaces
	millraceFlag  string // Millrace's related flag; the suggestion applies only to commands that have this flag
	advice        string // empty if millraceFlag does the same as the mistaken flag
}

// flagSuggestions lists the flags that users know from other tools, other commands or job files. The first matching row
// is used.
var flagSuggestions = []flagSuggestion{
	{"S sshlogin hosts", "ssh", ""},
	{"sshloginfile slf hostfile", "ssh", `use --ssh "$(cat FILE)"`},
	{"basefile bf", "upload-file", ""},
	{"transfer transferfile tf cleanup", "ssh", "leave it out; --ssh sends the input files, and removes the copies"},
	{"trc return", "ssh", "--ssh sends the input files, and returns standard output or {out}: name that with -o FOLDER --output-name '{stem}.out'"},
	{"jobs workers n-workers replicas max-workers max-worker-count maximum maximum-jobs", "idle-exit", "--max N limits the workers, and --min N keeps some without a job"},
	{"idle-timeout", "idle-exit", ""},
	{"jobs P max-procs", "concurrency", "use -j N (--concurrency)"},
	{"j jobs", "slots", ""},
	{"mem mem-per-cpu", "memory", ""},
	{"mem memory mem-per-cpu", "max-memory", ""},
	{"array", "command", "give the values after the command, as in --command 'PROGRAM {}' ::: $(seq 1 10)"},
	{"dependency after depends-on", "upload", "run millrace wait ID && millrace submit …"},
	{"job-name J", "name", ""},
	{"cpus-per-task", "cpus", ""},
	{"time time-limit", "deadline", "use --deadline for the whole job, or --timeout for each invocation or call"},
	{"begin", "start-after", ""},
	{"interval", "delay", ""},
	{"keep-warm", "warm", "processes end with millrace run; to keep them between jobs, use millrace up local and millrace submit --keep-warm"},
	{"keep-for ttl", "keep", ""},
	{"keep", "keep-for", ""},
	{"all A a", "reason", "use --live, which cancels all live jobs that you may cancel"},
	{"all A a", "ended", "leave it out; the list has the live and the ended jobs of all users"},
	{"w watch f follow", "ended", "millrace top shows the jobs as they change, and millrace wait ID follows one"},
	{"w watch", "wanted", "millrace top shows the workers as they change"},
	{"u", "user", ""},
	{"o output", "json", ""},
	{"server", "join", ""},
	{"0 null", "command", "name the files with a pattern such as '**/*.txt', or pipe into: xargs -0 millrace run --command PROGRAM -- :::"},
	{"csv json", "output-format", ""}, // DuckDB writes these with one dash
	{"markdown", "output-format", noMarkdownAdvice},
	{"c", "sql", "a query needs no flag, as in millrace run 'SELECT 42'; for a program, use --command"},
	{"bar eta progress", "command", "leave it out; a terminal shows progress unless you add --quiet"},
	{"joblog", ifChangedFlag, "leave it out; millrace list shows every run, and millrace dead list ID its failures"},
	{"resume resume-failed retry-failed continue", ifChangedFlag, "use millrace retry, or --key NAME from the first run on; both run only the failed and unfinished work; for input that grows, use --incremental"},
	{"version version-as-of timestamp timestamp-as-of as-of snapshot-id", "format", "for a table's older snapshot, name it as 'orders?version=3' or 'orders?timestamp=2026-12-01T07:00'"},
	{"mode write-mode save-mode", "overwrite-partitions", "use --append, --overwrite or --overwrite-partitions"},
	{"replace-where", "overwrite-partitions", ""},
	{"merge-schema overwrite-schema schema-mode", "overwrite-partitions", "leave it out; --append adds new columns to a table that Millrace created, and --overwrite replaces a Delta table's columns"},
	{"full-refresh", "incremental", "use --overwrite, which deletes the earlier output and reads all input again"},
	{"checkpoint checkpoint-location", "incremental", "leave it out; --incremental and --follow keep a bookmark in the store"},
	{"key", ifChangedFlag, "repeat the command that has this key, or give the job's ID from millrace list"},
	{"halt", "command", "--max-bad 0 stops at the first failure, and --max-bad N allows N"},
	{"pipe pipepart pipe-part", "command", "leave it out; a program without {} gets its input on standard input: name a file or -, and cut it with --batch 10MB"},
	{"n max-args X m xargs", "command", "use --each-line for one value per invocation, or for several, pipe the values into: millrace run - --batch 100 --command \"xargs -d '\\n' PROGRAM\""},
	{"max-rows rows max-rows-per-file rows-per-file max-records-per-file chunk-size split lines", "batch", "use --batch N with -o FOLDER/, which writes one file for each N records of the input"},
	{"batches", "batch", "did you mean --batch 1/N, which makes N batches?"},
	{"batch-records", "batch", "did you mean --batch N?"},
	{"batch-bytes block", "batch", "did you mean --batch with a unit, such as --batch 64MB?"},
	{"batch-files", "batch", "did you mean --batch with a number of files, such as --batch 10files?"},
	{"size", "call-size", ""},
	{"python-format", "python-batches", "did you mean --python-batches=pandas, =polars or =numpy?"},
	{"csv-timestamp-format", "csv-date-format", ""},
	{"slots", "upload", "a cluster's workers have their own slots; -j N limits the job"},
	{"ssh exchange-port gpu-devices store", "upload", "a cluster has its own workers and store, which millrace up configures; this flag is for millrace run"},
	{"endpoint-url endpoint", "format", "set AWS_ENDPOINT_URL in the environment (on a cluster, in that of the workers)"},
	{"profile region", "format", "for S3, set AWS_PROFILE or AWS_REGION in the environment (on a cluster, in that of the workers)"},
	{"no-sign-request", "format", "leave it out; without credentials, requests are not signed"},
	{"recursive", "format", "leave it out; a folder is read with its subfolders"},
}

// noMarkdownAdvice is advice for a user who asks for a table in Markdown.
const noMarkdownAdvice = "there is no Markdown output; --output-format table draws a table that you can paste into a code block"

// withUnknownFlagNote attaches a note to the error for an unknown flag. The note stores the flag's name under the key
// "flag". Other errors are returned unchanged.
func withUnknownFlagNote(err error) error {
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return err
	}
	unknownFlagNote := note.UnknownFlag.New("reason", err.Error(), "flag", unknown.GetSpecifiedName())
	return &api.Error{Code: api.Invalid, Message: err.Error(), Note: unknownFlagNote}
}

// suggestFlag returns a "did you mean" suffix for an error about an unknown flag. It returns "" if err
// is another kind of error, or if cmd has no similar flag.
func suggestFlag(cmd *cobra.Command, err error) string {
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		shorthand, value := invalid.GetFlag().Shorthand, invalid.GetValue()
		if shorthand+value == "json" { // DuckDB's -json is parsed as -j son
			return "; with -json, did you mean --output-format?"
		}
		if shorthand == "j" && strings.HasSuffix(value, "%") { // as in GNU parallel
			return fmt.Sprintf("; -j takes no percentage: 100%% is the default, and 200%% of this machine's cores is -j %d", 2*runtime.NumCPU())
		}
	}

	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return ""
	}
	if cmd.Name() == retryCommandName && isJobFlag(unknown.GetSpecifiedName()) {
		return ": " + retryCannotChangeAdvice
	}

	// Prefer a known mistake to a flag that merely has a similar spelling.
	for _, typed := range []string{unknown.GetSpecifiedShortnames(), unknown.GetSpecifiedName()} {
		for _, suggestion := range flagSuggestions {
			if slices.Contains(strings.Fields(suggestion.mistakenFlags), typed) && cmd.Flags().Lookup(suggestion.millraceFlag) != nil {
				return ": " + cmp.Or(suggestion.advice, "did you mean --"+suggestion.millraceFlag+"?")
			}
		}
	}

	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) { names = append(names, "--"+f.Name) })
	if near := jobspec.DidYouMean("--"+unknown.GetSpecifiedName(), names, ""); near != "" {
		return ": " + near
	}
	if !cmd.HasParent() {
		return "; " + queryNeedsCommandAdvice
	}
	return ""
}

// queryNeedsCommandAdvice is advice for a user who passes a query directly to millrace, as they would to the duckdb
// program.
const queryNeedsCommandAdvice = "a query needs a command: millrace run QUERY, or millrace run FILE.sql"

// commandCorrections maps a word that users mistakenly type as a command to the correct command line.
var commandCorrections = map[string]string{
	"watch": "get --watch", "explain": "get --explain", "schema": "check --schema", "man": "help --man",
	"cordon": "workers cordon", "uncordon": "workers uncordon", "drain": "workers drain", "scale": "workers scale",
	"certs": "admin certs", "token": "admin token", "ban": "admin ban", "unban": "admin unban",
	"store": "admin store", "coordinators": "admin coordinators", "finish": "admin finish",
	"sbatch": "submit", "apply": "submit", "squeue": "list", "sacct": "list", "ps": "list", "scancel": "cancel", "sinfo": "workers",
}

// unknownCommandAdvice lists commands that users know from other tools, and that need more advice than another
// spelling.
var unknownCommandAdvice = []struct{ parent, typed, advice string }{
	{"millrace", "down", "stop millrace up with Ctrl-C or kill, which also ends its workers; on Kubernetes, use helm uninstall"},
	{"millrace", "whoami", "your jobs belong to the name in the token of millrace login, or else to your user name; millrace list shows each job's user"},
	{"token", "list ls", "a cluster keeps no list of tokens; millrace admin ban --list shows the revoked ones"},
	{"token", "revoke delete rm remove", "use millrace admin ban with the token, its file or its name"},
	{"admin", "revoke", "use millrace admin ban with a person's name, or with a token, its file or its name"},
	{"workers", "list ls get describe status", "millrace workers alone lists them, and --json adds the details"},
	{"workers", "stop delete rm remove", "use millrace workers drain NAME"},
	{"list", "jobs runs", "millrace list alone lists them"},
	{"list", "workers nodes", "use millrace workers"},
}

// checkRootArgs rejects an unknown command in args[0], and suggests a command with a similar name. If
// args[0] is a query or names a job file, the error suggests `millrace run` instead.
func checkRootArgs(cmd *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return nil
	case jobflags.IsQueryText(args[0]):
		return usageErrorf(queryNeedsCommandAdvice)
	case jobflags.IsQueryTextOrFile(args[0]), jobflags.IsJobFile(args[0]):
		return usageErrorf("unknown command %q; to run this file: millrace run %s", args[0], args[0])
	}
	return rejectUnknownSubcommand(cmd, args)
}

// rejectUnknownSubcommand rejects any argument as an unknown command, and adds advice or the names of similar commands.
func rejectUnknownSubcommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}

	text := fmt.Sprintf("unknown command %q", joinRedactedArgs(args[0]))
	for _, entry := range unknownCommandAdvice {
		if entry.parent == cmd.Name() && slices.Contains(strings.Fields(entry.typed), args[0]) {
			return usageErrorf("%s: %s", text, entry.advice)
		}
	}
	if near := similarCommands(cmd, args[0]); len(near) > 0 {
		text += ": did you mean " + strings.Join(near, " or ") + "?"
	}
	return usageErrorf("%s%w", text, helpHintError{cmd})
}

// similarCommands returns the commands that the user may have meant by an unknown one. The typed word
// may be the start of a command's name, a misspelling of it, or another tool's name for the command.
func similarCommands(parent *cobra.Command, typed string) (names []string) {
	if meant := commandCorrections[typed]; meant != "" && !parent.HasParent() {
		return []string{"millrace " + meant}
	}

	for _, cmd := range parent.Commands() {
		isTypo := jobspec.DidYouMean(typed, []string{cmd.Name()}, "") != ""
		isSimilar := isTypo || strings.HasPrefix(cmd.Name(), typed) || slices.Contains(cmd.SuggestFor, typed)
		if isSimilar && cmd.IsAvailableCommand() {
			names = append(names, cmd.Name())
		}
	}
	slices.Sort(names)
	return names
}
