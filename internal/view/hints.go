package view

import (
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

var (
	// shellSyntax matches a word that needs a shell to work: a pipe, && or a redirection.
	shellSyntax = regexp.MustCompile(`^(\||&&$|<|[12&]?>)`)
	// ownBraces matches a {} that is probably meant for the program itself.
	ownBraces = regexp.MustCompile(`(\bxargs\b.* -[Ii] ?['"]?|\s-exec(dir)?\s.*[^{]|\s(=|//)\s+)\{\}`)
	// unsupported matches the placeholders of GNU parallel that Millrace lacks.
	unsupported = regexp.MustCompile(`\{%\}|\{=.*=\}`)
	// readsOneLine matches a script that reads one line into a variable, and then uses a variable.
	readsOneLine = regexp.MustCompile(`^\s*(IFS=\S* +)?read\s[^;&\n]+[;&\n]+[^;&|\n]*\$[^;\n]*;?\s*$`)
	// endsWithGrep matches a command whose exit status is that of grep.
	endsWithGrep = regexp.MustCompile(`(^|\| )([ef]?grep|rg) ([^|;'"]|'[^']*'|"[^"]*")*$`)
	// usageError matches the messages that programs typically print for wrong arguments.
	usageError = regexp.MustCompile(`(?i)\busage:|--help\b|(unrecognized|unknown|invalid|illegal) option`)
)

// CommandHint describes a likely mistake in the command of one of the job's stages, such as a pipe
// without --shell. It returns "" if it finds no mistake.
func CommandHint(spec *pb.JobSpec) string {
	for _, stage := range jobspec.Stages(spec) {
		line := stage.GetCommand()
		if hint := runsHint(line, jobspec.RunsOf(spec, stage)); hint != "" {
			return hint
		}
		if spec.GetFollow() != nil && len(stage.GetCommandOptions().GetOkExit()) == 0 && endsWithGrep.MatchString(line) {
			return "grep exits with 1 if nothing in a batch matches, which makes its records bad: add --ok-exit 0,1"
		}
		if jobspec.HasShell(stage.GetCommandOptions()) {
			continue
		}
		words, _ := jobspec.SplitCommand(line)
		unquoted := strings.Fields(line)
		for _, word := range words {
			if shellSyntax.MatchString(word) && slices.Contains(unquoted, word) || strings.HasPrefix(word, "$MILLRACE_") {
				return fmt.Sprintf("%q is passed to the program as an argument: add --shell for pipes, redirections and variables", word)
			}
		}
	}
	return ""
}

// runsHint describes a likely mistake about placeholders, or about how often a command runs.
func runsHint(line string, runs jobspec.Runs) string {
	switch {
	case runs == jobspec.RunsPerBatch && readsOneLine.MatchString(line):
		return "read takes only the first line of each file or batch: to run a program for each line, use --each-line, with {} for the line"
	case runs == jobspec.RunsPerBatch:
	case ownBraces.MatchString(line):
		return "{} is replaced before the program starts, and standard input is empty: write {{}} for braces that the program should get"
	case unsupported.MatchString(line):
		return unsupported.FindString(line) + " is not replaced: the placeholders are {}, {.}, {/}, {//}, {/.}, {#}, {1} and {name}"
	}
	return ""
}

// FailureHint suggests what to do after a job has failed, such as adding --max-bad. It returns "" if it
// has no advice. The spec may be nil.
func FailureHint(f *pb.Failure, spec *pb.JobSpec) string {
	const cannotRun = 126 // shells exit with 126 if they can't run a program, and 127 if they can't find it
	if hint := dialectHint(f.GetMessage(), spec); hint != "" {
		return hint
	}
	switch status, mistake := f.GetExitStatus(), CommandHint(spec); {
	case status > 0 && mistake != "":
		return mistake
	case jobspec.HasRuns(spec, jobspec.RunsPerRecord):
	case status == 1 && f.GetDetail() == "" && strings.Contains(f.GetMessage(), "the command "):
		return "if status 1 is not an error, as with grep when nothing matches, add --ok-exit 0,1"
	case status > 0 && usageError.MatchString(f.GetDetail()) && !jobspec.HasRuns(spec, jobspec.RunsPerFile):
		return "check the program's arguments: it gets the file on standard input; for its path, write {}"
	case strings.Contains(f.GetMessage(), " crashed a worker "):
		return "that worker's log has the details; in a query, look for very deep JSON and deeply nested expressions"
	case f.GetAfterSource():
		if spec.GetLimits().GetMaxBad() != "" && strings.HasPrefix(f.GetMessage(), "a batch failed") {
			return "--max-bad applies only while the input is read, and this stage runs after a join, group or sort: " +
				"check the values in an earlier stage, or use TRY(...) in a query"
		}
	case strings.HasPrefix(f.GetMessage(), "no call succeeded"):
		return "if all these records are really bad, let a function mark them with BadRecord, or let a program skip them"
	case spec.GetLimits().GetMaxBad() != "" && strings.HasPrefix(f.GetMessage(), "no batch succeeded"):
		return "--max-bad sets failing records aside only once a batch has succeeded; if the first records are really bad, " +
			"let a function mark them with BadRecord, or let a program skip them"
	case spec.GetLimits().GetMaxBad() != "", strings.Contains(f.GetMessage(), "--max-bad"):
	case len(f.GetBadRecords()) > 0:
		if !strings.HasPrefix(f.GetMessage(), "no batch succeeded") {
			return "--max-bad N sets up to N bad records aside and finishes the rest"
		}
	case status > 0 && status < cannotRun || f.GetSignal() != "":
		return "if only a few records cause this, --max-bad N finds up to N and sets them aside"
	}
	return ""
}

// FormatHint suggests --format if a query failed to find its columns because the input was read as
// lines, or because it was not. Otherwise it returns "". The spec may be nil.
func FormatHint(f *pb.Failure, spec *pb.JobSpec, readsStdin bool) string {
	input := "the input"
	if readsStdin {
		input = "standard input"
	}
	switch {
	case spec.GetSource().GetFormat() != pb.Format_FORMAT_UNSPECIFIED:
	case strings.Contains(f.GetMessage(), `Candidate bindings: "line"`):
		return input + " was read as lines of text: set its format with --format csv or --format json"
	case strings.Contains(f.GetMessage(), `column "line" not found`):
		return "to get each line of " + input + " in the column line, add --format lines"
	}
	return ""
}

// unseenPath matches the errors of a worker that may not read a path, or that doesn't find it.
var unseenPath = regexp.MustCompile(`--data-root|no such file|no file matches`)

// unservedURL matches the error of a worker that may not open a URL.
var unservedURL = regexp.MustCompile(`://\S+ lies outside`)

// missingFile matches the errors of programs and Python libraries that don't find a file.
var missingFile = regexp.MustCompile(`FileNotFoundError|No such file or directory|NO_SUCHFILE`)

// UploadHint suggests --upload if the workers of a cluster can't see a job's input. Otherwise it returns
// "". The spec may be nil.
func UploadHint(f *pb.Failure, spec *pb.JobSpec) string {
	if missingFile.MatchString(f.GetMessage() + f.GetDetail()) {
		return "if the code needs a file from this machine, such as a model, submit --upload-file PATH sends it to the workers"
	}
	if unservedURL.MatchString(f.GetMessage()) {
		return "" // its files are not on this machine
	}
	folder := spec.GetSink().GetFiles().GetFolder()
	aboutOutput := folder != "" && strings.Contains(f.GetMessage(), folder+" ")
	if spec.GetFollow() != nil || aboutOutput || !unseenPath.MatchString(f.GetMessage()) {
		return ""
	}
	return "if the files are only on this machine, submit --upload sends them to the workers"
}

// RetryHint suggests the `millrace retry` command for a failed job. It returns "" if a retry wouldn't
// help. If outputFile is not empty, the hint adds a `millrace result` command to write that file,
// because `millrace retry` doesn't know the file's path.
func RetryHint(job *pb.Job, outputFile string) string {
	// A retry can't fix a fatal error, such as a mistake in a query. The user must change the job.
	if !job.GetRetriable() || job.GetFailureClass() == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		return ""
	}
	hint := "fix the cause, then continue with: millrace retry " + job.GetId()
	if outputFile != "" {
		hint += fmt.Sprintf(" && millrace result %s -o %q", job.GetId(), outputFile)
	}
	return hint
}

// WriteHints writes each hint as an indented line. It skips empty hints.
func WriteHints(to io.Writer, hints ...string) {
	for _, hint := range hints {
		if hint != "" {
			fmt.Fprintln(to, " ", hint)
		}
	}
}
