package jobspec

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
)

// A stage's command decides how often its program runs, and each run is called an invocation:
//
//	wc -l                  once per batch, which the program reads from standard input
//	gzip -t {}             once per file, because the command has a placeholder
//	curl {} (each_line)    once per record
//
// This file determines the mode, and checks that the placeholders fit it. Package placeholder parses them.

// InvocationMode says how often a stage's program runs.
type InvocationMode int

const (
	// InvokePerBatch gives the program a batch on standard input. StageInvocationMode also returns it for stages that
	// are not programs.
	InvokePerBatch InvocationMode = iota
	// InvokePerFile gives the program a file's path as an argument.
	InvokePerFile
	// InvokePerRecord gives the program a record's values as arguments.
	InvokePerRecord
)

// StageInvocationMode returns how often a stage's program runs: once per batch, per file or per record.
func StageInvocationMode(spec *pb.JobSpec, s *pb.Stage) InvocationMode {
	switch {
	case s.GetCommand() == "":
	case s.GetCommandOptions().GetEachLine(), len(spec.GetSource().GetLists()) > 0 && readsSource(spec, s):
		return InvokePerRecord
	case len(placeholder.FindItemPlaceholders(s.GetCommand())) > 0:
		return InvokePerFile
	}
	return InvokePerBatch
}

// UsesInvocationMode reports whether any of a job's programs runs in the given way.
func UsesInvocationMode(spec *pb.JobSpec, mode InvocationMode) bool {
	return slices.ContainsFunc(FlattenedStages(spec), func(s *pb.Stage) bool { return StageInvocationMode(spec, s) == mode })
}

// HasProgram reports whether one of a job's stages is a program.
func HasProgram(spec *pb.JobSpec) bool {
	return slices.ContainsFunc(FlattenedStages(spec), func(s *pb.Stage) bool { return s.GetCommand() != "" })
}

// PassesPathsToProgram reports whether one of a job's programs gets the paths of the source's files.
func PassesPathsToProgram(spec *pb.JobSpec) bool {
	return slices.ContainsFunc(FlattenedStages(spec), func(s *pb.Stage) bool {
		return StageInvocationMode(spec, s) == InvokePerFile && readsSource(spec, s)
	})
}

// CanRunPerOutputFile reports whether a stage can run once for each file that a preceding program writes to {out}. It
// doesn't check that there is such a program. The stage may be nil.
func CanRunPerOutputFile(s *pb.Stage) bool {
	o := s.GetCommandOptions()
	wantsRecords := o.GetEachLine() || o.GetWarm() || o.GetInputFormat() != pb.Format_FORMAT_UNSPECIFIED
	return s.GetCommand() != "" && !wantsRecords && IsForwardExchange(s.GetExchange())
}

// RunsPerPreviousOutputFile reports whether a stage's program runs once for each file that the previous program writes
// to {out}. The result is wrong if {out} refers to a column named "out", which only the planner can know.
func RunsPerPreviousOutputFile(spec *pb.JobSpec, s *pb.Stage) bool {
	all := FlattenedStages(spec)
	i := slices.Index(all, s)
	if i < 1 || !CanRunPerOutputFile(s) {
		return false
	}
	readsPrevious := s.GetReads() == "" || strings.EqualFold(s.GetReads(), all[i-1].GetName())
	return readsPrevious && placeholder.ColumnNames(nil).HasOutPlaceholder(all[i-1].GetCommand())
}

// readsSource reports whether a stage reads the job's source, either by name or because it is the first stage.
func readsSource(spec *pb.JobSpec, s *pb.Stage) bool {
	return IsStageInputAlias(s.GetReads()) || s.GetReads() == "" && s == spec.GetStages()[0]
}

// CountListCombinations returns how many combinations the values in source.lists have. The result is capped at
// MaxListCombinations+1.
func CountListCombinations(s *pb.Source) int64 {
	n := int64(1)
	for _, list := range s.GetLists() {
		n = min(n*int64(len(list.GetValues())), MaxListCombinations+1)
	}
	return n
}

// checkSourceLists checks the size of source.lists.
func (c *specChecker) checkSourceLists(spec *pb.JobSpec) {
	const at = "source.lists"
	s := spec.GetSource()
	if len(s.GetLists()) == 0 {
		return
	}

	size := 0
	for _, list := range s.GetLists() {
		for _, value := range list.GetValues() {
			size += len(value) + 1
		}
	}

	switch {
	case size > MaxInlineBytes:
		c.addError(at, fmt.Sprintf("have %d bytes", size),
			fmt.Sprintf("at most %d in all; put the values in a file, and use each_line (--each-line)", MaxInlineBytes))
	case CountListCombinations(s) > MaxListCombinations:
		c.addError(at, "have too many combinations", fmt.Sprintf("at most %d", MaxListCombinations))
	}
}

// checkPlaceholders checks the placeholders in a stage's command. Placeholders that name columns are checked later, by
// the planner.
func (c *specChecker) checkPlaceholders(at string, spec *pb.JobSpec, s *pb.Stage) {
	mode := StageInvocationMode(spec, s)
	options := s.GetCommandOptions()
	found := placeholder.FindItemPlaceholders(s.GetCommand())
	c.checkTagOption(at+".command_options", spec, s)

	// Unless the items have columns, all valid placeholders are already known.
	followsOut := RunsPerPreviousOutputFile(spec, s)
	if mode != InvokePerRecord && !followsOut {
		err := placeholder.ItemSchema{ItemsAreFiles: true}.CheckCommand(s.GetCommand())
		if added := c.addPlaceholderError(at+".command", err); added {
			return
		}
	}

	if mode == InvokePerBatch {
		if options.GetWarm() && placeholder.ContainsBuiltIn(s.GetCommand()) {
			c.addError(at+".command", "has {out} or {%}, which differ for each invocation", "leave out "+at+".command_options.warm")
		}
		return
	}

	// The program receives its item as arguments. ErrCannotAppendItem is ignored, because the command may refer to its
	// item through columns that only the planner knows.
	argv, _ := CommandArgv(s.GetCommand(), options) // checkCommandQuoting reports a malformed command
	_, err := placeholder.ParseWithImplicitItem(argv, RunsInShell(options), make(placeholder.ColumnNames, len(spec.GetSource().GetLists())))
	switch mistake, misplaced := errors.AsType[*placeholder.UsageError](err); {
	case misplaced && !errors.Is(err, placeholder.ErrCannotAppendItem):
		c.addError(at+".command", mistake.Problem, mistake.Advice)
	case mode == InvokePerFile && !canReceiveSourcePaths(spec, s) && !followsOut:
		c.addError(at+".command", "has "+found[0]+", but its input is not whole files",
			"add "+at+".command_options.each_line to run it for each line or record, let the program before it write to {out}, or write {"+found[0]+"} to pass the braces on")
	case options.GetWarm() || options.GetInputFormat() != pb.Format_FORMAT_UNSPECIFIED:
		c.addError(at+".command", "gets its values as arguments, and nothing on standard input",
			"leave out "+at+".command_options.warm and "+at+".command_options.input_format, or write {{}} to pass braces on")
	case spec.GetFollow() != nil && slices.Contains(found, "{#}"):
		c.addError(at+".command", "has {#}", "the records of a stream have no numbers")
	case connectorspec.SourceFieldName(spec.GetSource()) != "" && readsSource(spec, s) && slices.Contains(found, "{#}"):
		c.addError(at+".command", "has {#}", "messages have no numbers; select kafka_offset in a stage before it")
	}
}

// addPlaceholderError adds a fault if err is about a misplaced placeholder, and reports whether it did.
func (c *specChecker) addPlaceholderError(at string, err error) bool {
	mistake, found := errors.AsType[*placeholder.UsageError](err)
	if found {
		c.addError(at, mistake.Problem, mistake.Advice)
	}
	return found
}

// canReceiveSourcePaths reports whether a stage can get the paths of the source's files.
func canReceiveSourcePaths(spec *pb.JobSpec, s *pb.Stage) bool {
	files := spec.GetSource().GetFiles()
	format := spec.GetSource().GetFormat()
	hasFixedFiles := len(files) > 0 && !slices.Contains(files, "-") && spec.GetFollow() == nil
	isUnparsed := format == pb.Format_FORMAT_UNSPECIFIED || format == pb.Format_FORMAT_FILES
	return hasFixedFiles && isUnparsed && readsSource(spec, s) && s.GetExchange() != pb.Exchange_EXCHANGE_SORT
}

// HasProgramReadingSource reports whether a program reads the job's source.
func HasProgramReadingSource(spec *pb.JobSpec) bool {
	return slices.ContainsFunc(spec.GetStages(), func(s *pb.Stage) bool { return s.GetCommand() != "" && readsSource(spec, s) })
}

// runsPerInputFile reports whether a stage's program runs once per input file. The program's input is either the file
// itself, or what the earlier programs have printed for that file.
func runsPerInputFile(spec *pb.JobSpec, s *pb.Stage) bool {
	if s.GetCommand() == "" || StageInvocationMode(spec, s) == InvokePerRecord || !IsForwardExchange(s.GetExchange()) {
		return false
	}
	i := slices.Index(spec.GetStages(), s)
	followsPrevious := i > 0 && s.GetReads() == ""
	return readsSource(spec, s) || followsPrevious && runsPerInputFile(spec, spec.GetStages()[i-1])
}

// checkTagOption checks command_options.tag, which labels each output line with its input. The program must print text,
// and each of its invocations must get either one input file or one record's values.
func (c *specChecker) checkTagOption(at string, spec *pb.JobSpec, s *pb.Stage) {
	options := s.GetCommandOptions()
	files := spec.GetSource().GetFiles()
	hasFiles := len(files) > 0 && !slices.Contains(files, "-") && spec.GetFollow() == nil

	switch {
	case !options.GetTag(): // nothing to check
	case options.GetWarm(), options.GetOutputFormat() == pb.Format_FORMAT_ARROW:
		c.addError(at+".tag", "needs a program that prints text", "let this one add the columns to its Arrow records")
	case StageInvocationMode(spec, s) != InvokePerBatch, RunsPerPreviousOutputFile(spec, s): // each invocation has one item
	case !hasFiles, !runsPerInputFile(spec, s):
		c.addError(at+".tag", "needs a file or values for each invocation", "add "+at+".each_line, or tag an earlier step")
	case spec.GetBatch().GetFiles() > 1:
		c.addError(at+".tag", "needs one file for each invocation", "leave out batch.files")
	}
}
