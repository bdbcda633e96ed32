package jobspec

import (
	"fmt"
	"regexp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
)

// CheckSubmitted is like Check, but for a job as a coordinator receives it. By then, the command line has applied
// its flags, and replaced the inputs that only it can read.
func CheckSubmitted(spec *pb.JobSpec) Faults {
	c := &specChecker{faults: append(Check(spec), CheckShellOperators("stages", spec.GetStages())...)}
	c.checkBookmark(spec)
	c.checkKeepWarm(spec)
	return c.faults
}

// checkKeepWarm rejects keep_warm if the job's only processes are programs that exit after each batch.
func (c *specChecker) checkKeepWarm(spec *pb.JobSpec) {
	staysRunning := func(s *pb.Stage) bool { return s.GetPython() != "" || s.GetCommandOptions().GetWarm() }
	if len(c.faults) == 0 && spec.GetKeepWarm().AsDuration() > 0 && !slices.ContainsFunc(FlattenedStages(spec), staysRunning) {
		c.addError("keep_warm", "applies only to Python functions and warm programs", "leave it out")
	}
}

var (
	// shellQuotedPattern matches an escaped character, or a text in quotes.
	shellQuotedPattern = regexp.MustCompile(`(?s)\\.|'[^']*'?|"(\\.|[^"\\])*"?`)
	// shellOperatorPattern matches a separator of commands, a redirection, or the start of a command substitution.
	shellOperatorPattern = regexp.MustCompile("[;&|<>]+|`|\\$\\(")
)

// CheckShellOperators returns a fault for each command that contains an unquoted shell operator but doesn't run in a
// shell. The program would receive the operator as an ordinary argument. stagesPath is the field path of
// the stages, such as "stages".
func CheckShellOperators(stagesPath string, stages []*pb.Stage) (faults Faults) {
	for i, stage := range truncateToMaxStages(stages) {
		at := fmt.Sprintf("%s[%d]", stagesPath, i)
		if !isNestedRepeat(at + ".repeat") {
			faults = append(faults, CheckShellOperators(at+".repeat.stages", stage.GetRepeat().GetStages())...)
		}

		// Blank out the quoted text first, because an operator there is an intended argument.
		operator := shellOperatorPattern.FindString(shellQuotedPattern.ReplaceAllString(stage.GetCommand(), " "))
		if operator != "" && !RunsInShell(stage.GetCommandOptions()) {
			faults = append(faults, Fault{
				Path: at + ".command", Problem: fmt.Sprintf("has the shell operator %.10q", operator),
				Meant: "add " + at + ".command_options.shell to run it in a shell, or quote the operator to pass it to the program",
			})
		}
	}
	return faults
}
