package jobflags

import (
	"fmt"
	"regexp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

var (
	// quotedText matches an escaped character, or a text in quotes.
	quotedText = regexp.MustCompile(`(?s)\\.|'[^']*'?|"(\\.|[^"\\])*"?`)
	// shellOperator matches a separator of commands, a redirection, or the start of a command substitution.
	shellOperator = regexp.MustCompile("[;&|<>]+|`|\\$\\(")
)

// checkOperators returns a fault for each command that has an unquoted shell operator but no shell. Its
// program would get the operator as an argument. The parameter list is the path of the stages in the job.
func checkOperators(list string, stages []*pb.Stage) (faults jobspec.Faults) {
	for i, stage := range stages {
		at := fmt.Sprintf("%s[%d]", list, i)
		faults = append(faults, checkOperators(at+".repeat.stages", stage.GetRepeat().GetStages())...)
		operator := shellOperator.FindString(quotedText.ReplaceAllString(stage.GetCommand(), " "))
		if operator != "" && !jobspec.HasShell(stage.GetCommandOptions()) {
			faults = append(faults, jobspec.Fault{
				Path: at + ".command", Problem: fmt.Sprintf("has the shell operator %.10q", operator),
				Meant: "add " + at + ".command_options.shell to run it in a shell, or quote the operator to pass it to the program",
			})
		}
	}
	return faults
}
