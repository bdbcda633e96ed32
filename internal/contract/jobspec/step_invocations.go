package jobspec

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/placeholder"
)

// Invocations says how often a stage's program runs.
type Invocations int

const (
	// InvocationsPerBatch gives the program a batch on standard input. InvocationsOf also returns it for stages that are not
	// programs.
	InvocationsPerBatch Invocations = iota
	// InvocationsPerFile gives the program a file's path as an argument.
	InvocationsPerFile
	// InvocationsPerRecord gives the program a record's values as arguments.
	InvocationsPerRecord
)

// InvocationsOf returns how often a stage's program runs: once per batch, per file or per record.
func InvocationsOf(spec *pb.JobSpec, s *pb.Stage) Invocations {
	switch {
	case s.GetCommand() == "":
	case s.GetCommandOptions().GetEachLine(), len(spec.GetSource().GetLists()) > 0 && readsSource(spec, s):
		return InvocationsPerRecord
	case len(placeholder.In(s.GetCommand())) > 0:
		return InvocationsPerFile
	}
	return InvocationsPerBatch
}

// HasInvocations reports whether any of a job's programs runs in the given way.
func HasInvocations(spec *pb.JobSpec, invocations Invocations) bool {
	return slices.ContainsFunc(Stages(spec), func(s *pb.Stage) bool { return InvocationsOf(spec, s) == invocations })
}

// HasProgram reports whether one of a job's stages is a program.
func HasProgram(spec *pb.JobSpec) bool {
	return slices.ContainsFunc(Stages(spec), func(s *pb.Stage) bool { return s.GetCommand() != "" })
}

// GivesPaths reports whether one of a job's programs gets the paths of the source's files.
func GivesPaths(spec *pb.JobSpec) bool {
	return slices.ContainsFunc(Stages(spec), func(s *pb.Stage) bool {
		return InvocationsOf(spec, s) == InvocationsPerFile && readsSource(spec, s)
	})
}

// MayGetFiles reports whether a stage can run once for each file that a preceding program writes to {out}. It
// doesn't check that there is such a program. The stage may be nil.
func MayGetFiles(s *pb.Stage) bool {
	o := s.GetCommandOptions()
	wantsRecords := o.GetEachLine() || o.GetWarm() || o.GetInputFormat() != pb.Format_FORMAT_UNSPECIFIED
	return s.GetCommand() != "" && !wantsRecords && Forwards(s.GetExchange())
}

// FollowsOut reports whether a stage's program runs once for each file that the previous program writes to {out}.
// The result is wrong if {out} refers to a column named "out", which only the planner can know.
func FollowsOut(spec *pb.JobSpec, s *pb.Stage) bool {
	all := Stages(spec)
	i := slices.Index(all, s)
	if i < 1 || !MayGetFiles(s) {
		return false
	}
	readsPrevious := s.GetReads() == "" || strings.EqualFold(s.GetReads(), all[i-1].GetName())
	return readsPrevious && placeholder.Names(nil).HasOut(all[i-1].GetCommand())
}

func readsSource(spec *pb.JobSpec, s *pb.Stage) bool {
	return IsInputName(s.GetReads()) || s.GetReads() == "" && s == spec.GetStages()[0]
}

// Combinations returns how many combinations the values in source.lists have. The result is capped at
// MaxCombinations+1.
func Combinations(s *pb.Source) int64 {
	n := int64(1)
	for _, list := range s.GetLists() {
		n = min(n*int64(len(list.GetValues())), MaxCombinations+1)
	}
	return n
}

// lists checks the size of source.lists.
func (c *checker) lists(spec *pb.JobSpec) {
	const at = "source.lists"
	s := spec.GetSource()
	size := 0
	if len(s.GetLists()) == 0 {
		return
	}
	for _, list := range s.GetLists() {
		for _, value := range list.GetValues() {
			size += len(value) + 1
		}
	}
	switch {
	case size > MaxInlineBytes:
		c.add(at, fmt.Sprintf("have %d bytes", size), fmt.Sprintf("at most %d in all; put the values in a file, and use each_line (--each-line)", MaxInlineBytes))
	case Combinations(s) > MaxCombinations:
		c.add(at, "have too many combinations", fmt.Sprintf("at most %d", MaxCombinations))
	}
}

// invocations checks the placeholders in a stage's command. Placeholders that name columns are checked later, by the
// planner.
func (c *checker) invocations(at string, spec *pb.JobSpec, s *pb.Stage) {
	invocations := InvocationsOf(spec, s)
	options := s.GetCommandOptions()
	found := placeholder.In(s.GetCommand())
	c.tag(at+".command_options", spec, s)
	followsOut := FollowsOut(spec, s)
	if invocations != InvocationsPerRecord && !followsOut && c.addMistake(at+".command", placeholder.Items{Files: true}.CheckCommand(s.GetCommand())) {
		return
	}
	if invocations == InvocationsPerBatch {
		if options.GetWarm() && placeholder.Any(s.GetCommand()) {
			c.add(at+".command", "has {out} or {%}, which differ for each invocation", "leave out "+at+".command_options.warm")
		}
		return
	}
	argv, _ := CommandArgv(s.GetCommand(), options) // commandLine reports a malformed command
	_, err := placeholder.New(argv, HasShell(options), make(placeholder.Names, len(spec.GetSource().GetLists())))
	switch mistake, misplaced := errors.AsType[*placeholder.Mistake](err); {
	case misplaced && !errors.Is(err, placeholder.ErrNoPlace):
		c.add(at+".command", mistake.Problem, mistake.Advice)
	case invocations == InvocationsPerFile && !readsFiles(spec, s) && !followsOut:
		c.add(at+".command", "has "+found[0]+", but its input is not whole files",
			"add "+at+".command_options.each_line to run it for each line or record, let the program before it write to {out}, or write {"+found[0]+"} to pass the braces on")
	case options.GetWarm() || options.GetInputFormat() != pb.Format_FORMAT_UNSPECIFIED:
		c.add(at+".command", "gets its values as arguments, and nothing on standard input",
			"leave out "+at+".command_options.warm and "+at+".command_options.input_format, or write {{}} to pass braces on")
	case spec.GetFollow() != nil && slices.Contains(found, "{#}"):
		c.add(at+".command", "has {#}", "the records of a stream have no numbers")
	case endpoint.SourceField(spec.GetSource()) != "" && readsSource(spec, s) && slices.Contains(found, "{#}"):
		c.add(at+".command", "has {#}", "messages have no numbers; select kafka_offset in a stage before it")
	}
}

// addMistake adds a fault if err is about a misplaced placeholder, and reports whether it did.
func (c *checker) addMistake(at string, err error) bool {
	mistake, found := errors.AsType[*placeholder.Mistake](err)
	if found {
		c.add(at, mistake.Problem, mistake.Advice)
	}
	return found
}

// readsFiles reports whether a stage can get the paths of the source's files.
func readsFiles(spec *pb.JobSpec, s *pb.Stage) bool {
	files := spec.GetSource().GetFiles()
	format := spec.GetSource().GetFormat()
	named := len(files) > 0 && !slices.Contains(files, "-") && spec.GetFollow() == nil
	unread := format == pb.Format_FORMAT_UNSPECIFIED || format == pb.Format_FORMAT_FILES
	return named && unread && readsSource(spec, s) && s.GetExchange() != pb.Exchange_EXCHANGE_SORT
}

// HasProgramOnSource reports whether a program reads the job's source.
func HasProgramOnSource(spec *pb.JobSpec) bool {
	return slices.ContainsFunc(spec.GetStages(), func(s *pb.Stage) bool { return s.GetCommand() != "" && readsSource(spec, s) })
}

// runsPerInput reports whether a stage's program runs once per input file. The program's input is either the file
// itself, or what the earlier programs have printed for that file.
func runsPerInput(spec *pb.JobSpec, s *pb.Stage) bool {
	if s.GetCommand() == "" || InvocationsOf(spec, s) == InvocationsPerRecord || !Forwards(s.GetExchange()) {
		return false
	}
	i := slices.Index(spec.GetStages(), s)
	followsPrevious := i > 0 && s.GetReads() == ""
	return readsSource(spec, s) || followsPrevious && runsPerInput(spec, spec.GetStages()[i-1])
}

// tag checks the option command_options.tag. The program must print text, and each of its invocations must get either one
// input file or one record's values.
func (c *checker) tag(at string, spec *pb.JobSpec, s *pb.Stage) {
	options := s.GetCommandOptions()
	files := spec.GetSource().GetFiles()
	hasFiles := len(files) > 0 && !slices.Contains(files, "-") && spec.GetFollow() == nil
	switch {
	case !options.GetTag():
	case options.GetWarm(), options.GetOutputFormat() == pb.Format_FORMAT_ARROW:
		c.add(at+".tag", "needs a program that prints text", "let this one add the columns to its Arrow records")
	case InvocationsOf(spec, s) != InvocationsPerBatch, FollowsOut(spec, s):
	case !hasFiles, !runsPerInput(spec, s):
		c.add(at+".tag", "needs a file or values for each invocation", "add "+at+".each_line, or tag an earlier step")
	case spec.GetBatch().GetFiles() > 1:
		c.add(at+".tag", "needs one file for each invocation", "leave out batch.files")
	}
}
