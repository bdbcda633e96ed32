// Package advice chooses the hints to show for a job and for its failure. It looks at the kind of a Millrace
// error, and at the error text of DuckDB and of users' programs. The wording of the hints is in package note.
package advice

import (
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

var (
	// shellOperatorPattern matches a word that needs a shell to work: a pipe, && or a redirection.
	shellOperatorPattern = regexp.MustCompile(`^(\||&&$|<|[12&]?>)`)
	// programBracesPattern matches a {} that probably belongs to the command's own syntax, as in `xargs -I {}`, and is not
	// meant as a Millrace placeholder.
	programBracesPattern = regexp.MustCompile(`(\bxargs\b.* -[Ii] ?['"]?|\s-exec(dir)?\s.*[^{]|\s(=|//)\s+)\{\}`)
	// singleShellReadPattern matches a script that reads one line into a variable, and then uses a variable.
	singleShellReadPattern = regexp.MustCompile(`^\s*(IFS=\S* +)?read\s[^;&\n]+[;&\n]+[^;&|\n]*\$[^;\n]*;?\s*$`)
	// endsWithGrepPattern matches a command line that ends with grep, and therefore exits with grep's status.
	endsWithGrepPattern = regexp.MustCompile(`(^|\| )([ef]?grep|rg) ([^|;'"]|'[^']*'|"[^"]*")*$`)
	// usageErrorPattern matches the messages that programs typically print for wrong arguments.
	usageErrorPattern = regexp.MustCompile(`(?i)\busage:|--help\b|(unrecognized|unknown|invalid|illegal) option`)
)

// ForCommand describes a likely mistake in the command of one of the job's stages, such as a pipe
// without --shell. It returns nil if it finds no mistake.
func ForCommand(spec *pb.JobSpec) *pb.Note {
	for _, stage := range jobspec.FlattenedStages(spec) {
		line := stage.GetCommand()
		if hint := commandMisuseHint(line, jobspec.StageInvocationMode(spec, stage)); hint != nil {
			return hint
		}

		// If failed batches are bisected to find bad records, grep's status 1 for "no match" would mark good records as
		// bad.
		bisectsFailedBatches := spec.GetFollow() != nil || jobspec.SpecifiesBatchSize(spec) && spec.GetLimits().GetMaxBad() != nil
		if bisectsFailedBatches && len(stage.GetCommandOptions().GetOkExit()) == 0 && endsWithGrepPattern.MatchString(line) {
			return note.GrepInStream.New()
		}

		if jobspec.RunsInShell(stage.GetCommandOptions()) {
			continue
		}
		words, _ := jobspec.SplitCommand(line)
		unquoted := strings.Fields(line)
		for _, word := range words {
			isUnquotedOperator := shellOperatorPattern.MatchString(word) && slices.Contains(unquoted, word)
			if isUnquotedOperator || referencesJobVariable(spec, word) {
				return note.NeedsShell.New("word", strconv.Quote(word))
			}
		}
	}
	return nil
}

// referencesJobVariable reports whether a word of a command refers to one of Millrace's variables, or to a parameter. A
// parameter doesn't count in a word with spaces, which may be the script of `sh -c`.
func referencesJobVariable(spec *pb.JobSpec, word string) bool {
	hasParam := false
	os.Expand(word, func(name string) string {
		_, isParam := spec.GetParams()[name]
		hasParam = hasParam || isParam
		return ""
	})
	return strings.HasPrefix(word, "$MILLRACE_") || hasParam && !strings.Contains(word, " ")
}

// BracesBelongToProgram reports whether a command's {} probably belongs to the program, as in xargs -I {}.
func BracesBelongToProgram(command string) bool { return programBracesPattern.MatchString(command) }

// commandMisuseHint describes a likely mistake in a command line: a misused {} placeholder, or a wrong assumption about
// how often the command runs. It returns nil if it finds no mistake.
func commandMisuseHint(line string, invocations jobspec.InvocationMode) *pb.Note {
	switch {
	case invocations == jobspec.InvokePerBatch && singleShellReadPattern.MatchString(line):
		return note.ReadsOneLine.New()
	case invocations == jobspec.InvokePerBatch: // the command has no {}
	case programBracesPattern.MatchString(line):
		return note.OwnBraces.New()
	}
	return nil
}

// ForFailure returns the hints for a failed job. They apply regardless of which client started the job.
func ForFailure(f *pb.Failure, spec *pb.JobSpec) []*pb.Note {
	return note.AppendUnique(nil, failureHint(f, spec), programOutputHint(f, spec), inputFormatHint(f, spec), overwriteCautionHint(f, spec))
}

// failureHint suggests what to do after a job has failed, such as adding --max-bad. It returns nil if it has no advice.
// The spec may be nil.
//
// The cases go from the most specific cause to the least specific, and the first match decides. An empty case is a
// failure for which the later hints would be misleading.
func failureHint(f *pb.Failure, spec *pb.JobSpec) *pb.Note {
	const cannotRun = 126 // shells exit with 126 if they can't run a program, and 127 if they can't find it
	if hint := dialectHint(f, spec); hint != nil {
		return hint
	}

	hasArguments := jobspec.UsesInvocationMode(spec, jobspec.InvokePerFile) || jobspec.UsesInvocationMode(spec, jobspec.InvokePerRecord)
	hasMaxBad := spec.GetLimits().GetMaxBad() != nil
	switch status, mistake := f.GetExitStatus(), ForCommand(spec); {
	case note.IndicatesOutOfMemory(f.GetMessage()): // the message has its own remedy
	case status > 0 && mistake != nil:
		return mistake
	case note.PartlySent.Caused(f): // the note has its own remedy
	case ForExitStatusOne(f, spec) != nil:
		return ForExitStatusOne(f, spec)
	case status > 0 && usageErrorPattern.MatchString(f.GetDetail()) && !hasArguments:
		return note.CheckArguments.New()
	case note.NoInvocationSucceeded.Caused(f), note.InvocationsMissing.Caused(f): // ForExceededLimit gives the hint for these failures
	case note.WorkerCrashed.Caused(f):
		return note.SeeWorkerLog.New()
	case f.GetAfterSource():
		if hasMaxBad && note.BatchFailed.Caused(f) {
			return note.BadAfterSource.New()
		}
	case note.NoCallSucceeded.Caused(f):
		return note.AllBad.New()
	case hasMaxBad && note.NoBatchSucceeded.Caused(f):
		return note.FirstBad.New()
	// Don't suggest --max-bad. Either the user has already set it, or the job is a stream, which has no limit by
	// default, or the error is BadRecord, which ForExceededLimit handles.
	case hasMaxBad, spec.GetFollow() != nil, note.BadRecord.Caused(f):
	case len(f.GetBadRecords()) > 0:
		if !note.NoBatchSucceeded.Caused(f) {
			return note.DeadLetter.New()
		}
	case status > 0 && status < cannotRun || f.GetSignal() != "": // the program started, and then failed or crashed
		return note.FindBad.New()
	}
	return nil
}

// ForExitStatusOne suggests --ok-exit if a program has exited with status 1 and no message. Otherwise it returns nil.
// If the job has several steps, the hint says to set the flag only for the failed step. Setting it for the whole job
// would also hide the failures of the other steps.
func ForExitStatusOne(f *pb.Failure, spec *pb.JobSpec) *pb.Note {
	if !f.GetFailedInvocation() || f.GetExitStatus() != 1 || f.GetDetail() != "" {
		return nil
	}
	_, rest, _ := strings.Cut(f.GetMessage(), note.FailedCommandPrefix)
	if command, err := strconv.QuotedPrefix(rest); err == nil && len(jobspec.FlattenedStages(spec)) > 1 {
		return note.StatusOne.New("detail", " right after the step "+command)
	}
	return note.StatusOne.New()
}

// missingColumnPattern matches DuckDB's errors for a name that no column has.
var missingColumnPattern = regexp.MustCompile(`Referenced (column|table)|No matching columns|does not have a column named|does not exist on \w+ side`)

// programOutputHint suggests a flag if a query failed to find its columns in a program's output. Otherwise it returns
// nil. The spec may be nil.
func programOutputHint(f *pb.Failure, spec *pb.JobSpec) *pb.Note {
	hasGuessedOutput := func(s *pb.Stage) bool {
		options := s.GetCommandOptions()
		isDeclared := s.GetColumns() != "" || options.GetOutputFormat() != pb.Format_FORMAT_UNSPECIFIED || options.GetWarm()
		return s.GetCommand() != "" && !isDeclared
	}

	switch message := f.GetMessage(); {
	case !missingColumnPattern.MatchString(message), !jobspec.HasProgram(spec), note.HasColumns.Caused(f):
	case strings.Contains(message, `column "filename" not found`) && !jobspec.UsesInvocationMode(spec, jobspec.InvokePerRecord):
		return note.WantsTag.New()
	case strings.Contains(message, "--columns"): // the message has its own advice
	case slices.ContainsFunc(jobspec.FlattenedStages(spec), hasGuessedOutput):
		return note.GuessedOutput.New()
	}
	return nil
}

// inputFormatHint suggests --format if a query failed to find its columns because the input was read in the wrong
// format: as plain lines instead of columns, or the reverse. Otherwise it returns nil. The spec may be nil.
func inputFormatHint(f *pb.Failure, spec *pb.JobSpec) *pb.Note {
	switch {
	// No query has read the input, so --format wouldn't help.
	case len(spec.GetStages()) > 0 && spec.GetStages()[0].GetCommand() != "", f.GetAfterSource():
	case note.HasColumns.Caused(f): // the planner has already named the format
	case spec.GetSource().GetFormat() != pb.Format_FORMAT_UNSPECIFIED:
	case strings.Contains(f.GetMessage(), `Candidate bindings: "line"`):
		return note.ReadAsLines.New("input", "the input")
	case strings.Contains(f.GetMessage(), `column "line" not found`):
		return note.WantsLines.New("input", "the input")
	}
	return nil
}

// missingFilePattern matches the errors that programs and Python libraries print when they can't find a file.
var missingFilePattern = regexp.MustCompile(`FileNotFoundError|No such file|NO_SUCHFILE`)

// ForClusterFailure returns the hints for a job that has failed on a cluster. The spec may be nil.
func ForClusterFailure(job *pb.Job, spec *pb.JobSpec) []*pb.Note {
	return note.AppendUnique(nil, uploadHint(job.GetFailure(), spec), retryHint(job), ForExceededLimit(job, spec))
}

// uploadHint suggests an upload if the workers of a cluster lack a file. Otherwise it returns nil. The spec
// may be nil.
func uploadHint(f *pb.Failure, spec *pb.JobSpec) *pb.Note {
	if missingFilePattern.MatchString(f.GetMessage() + f.GetDetail()) {
		return note.UploadFile.New()
	}
	if spec.GetFollow() == nil && note.InputNotFound.Caused(f) {
		return note.UploadInput.New()
	}
	return nil
}

// ForSSHFailure returns a hint if a job run with --ssh has failed because a remote host lacks a file. Otherwise it
// returns nil.
func ForSSHFailure(f *pb.Failure) *pb.Note {
	if missingFilePattern.MatchString(f.GetMessage() + f.GetDetail()) {
		return note.HostLacksFile.New()
	}
	return nil
}

// ForRetry returns hints on how to retry a job. If the argument store is not empty, the suggested commands include it as
// --store. A cluster's failed jobs already get such hints from the coordinator. The spec may be nil.
func ForRetry(job *pb.Job, spec *pb.JobSpec, store string) []*pb.Note {
	return note.AppendUnique(nil, RetryCommandHint(job, store), note.WithValues(ForExceededLimit(job, spec), "store", store))
}

// RetryCommandHint returns a note with the command that retries a job. The wording differs if the retry would repeat
// finished work.
func RetryCommandHint(job *pb.Job, store string) *pb.Note {
	kind := note.RetryRun
	if note.RetryRepeats.FindIn(job.GetNotes()) != nil || note.RetryStartsOver.FindIn(job.GetNotes()) != nil {
		kind = note.RetryInFull
	}
	return kind.New("job", job.GetId(), "store", store)
}

// ForExceededLimit suggests a retry command with a higher limit if a job has failed on one of its own limits, such as
// --deadline. Otherwise it returns nil. The spec may be nil.
func ForExceededLimit(job *pb.Job, spec *pb.JobSpec) *pb.Note {
	raise := func(flag, limit string) *pb.Note {
		return note.RetryWithLimit.New("job", job.GetId(), "flag", flag, "limit", limit)
	}

	switch f := job.GetFailure(); {
	case !job.GetRetriable(), note.IndicatesOutOfMemory(f.GetMessage()):
	case note.InvocationsMissing.Caused(f):
		return note.RetryWithoutInvocations.New("job", job.GetId(), "limit", note.InvocationsMissing.FindIn(f.GetNotes()).Values["limit"])
	case note.MissedDeadline.Caused(f):
		return raise("deadline", "TIME")
	case note.CallTimedOut.Caused(f), job.GetFailureClass() == pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME:
		return RaiseTimeoutHint(job.GetId(), spec)
	case note.TooManyBad.Caused(f), note.BadRecord.Caused(f), note.DeadLetter.Caused(f):
		return raise("max-bad", "N")
	case f == nil: // the job didn't fail, but its notes may suggest a retry for program invocations that timed out
		return note.RetryWithLimit.FindIn(job.GetNotes())
	}
	return nil
}

// RaiseTimeoutHint suggests a retry command that gives a job's program invocations or function calls more time.
func RaiseTimeoutHint(job string, spec *pb.JobSpec) *pb.Note {
	return note.WithValues(note.RetryWithLimit.New("job", job, "flag", "timeout", "limit", "TIME"), "step", timeoutStepArgument(spec))
}

// timeoutStepArgument returns the --step value to suggest for a retry that raises the timeout. It returns "" if no step
// sets its own timeout. If exactly one step has a timeout, it returns that step's number. If several steps have one, it
// returns the placeholder "N".
func timeoutStepArgument(spec *pb.JobSpec) string {
	first := jobspec.FirstStepOverridingLimit(spec, "limits.batch_timeout")
	if first == 0 {
		return ""
	}

	for n, limits := range jobspec.NewLimitsByStep(spec) {
		if n != first && limits.Timeout != nil {
			return "N"
		}
	}
	return strconv.Itoa(first)
}

// retryHint suggests `millrace retry` for a failed job. It returns nil if a retry wouldn't help.
func retryHint(job *pb.Job) *pb.Note {
	// A retry can't fix a fatal error, such as a mistake in a query, or read a file as it was before a change.
	isFinal := job.GetFailureClass() == pb.OutcomeClass_OUTCOME_CLASS_FATAL && !note.PartlySent.Caused(job.GetFailure())
	isFinal = isFinal || note.IndicatesModifiedInput(job.GetFailure().GetNotes())
	if !job.GetRetriable() || isFinal || job.GetFailureClass() == pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME {
		return nil
	}
	return note.Retry.New("job", job.GetId())
}
