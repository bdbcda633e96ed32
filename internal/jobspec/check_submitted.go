package jobspec

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ResultPrefix marks an input path that refers to the result of an earlier job, such as job:k3x9a-7.
const ResultPrefix = "job:"

// IsResult reports whether an input path stands for the result of an earlier job.
func IsResult(path string) bool { return strings.HasPrefix(path, ResultPrefix) }

// CheckSubmitted is like Check, but for a job as a coordinator receives it. By then, the command line has applied
// its flags, and replaced the inputs that only it can read.
func CheckSubmitted(spec *pb.JobSpec) Faults {
	c := &checker{faults: append(Check(spec), CheckOperators("stages", spec.GetStages())...)}
	c.bookmark(spec)
	const meant = "only the command line fetches an earlier job's result; read it with ReadResult, and upload it"
	files, tables := spec.GetSource().GetFiles(), spec.GetTables()
	if i := slices.IndexFunc(files, IsResult); i >= 0 {
		c.add(fmt.Sprintf("source.files[%d]", i), "is "+quoted(files[i]), meant)
	}
	for _, name := range slices.Sorted(maps.Keys(tables)) {
		if IsResult(tables[name]) {
			c.add("tables."+name, "is "+quoted(tables[name]), meant)
		}
	}
	return c.faults
}

var (
	// quotedText matches an escaped character, or a text in quotes.
	quotedText = regexp.MustCompile(`(?s)\\.|'[^']*'?|"(\\.|[^"\\])*"?`)
	// shellOperator matches a separator of commands, a redirection, or the start of a command substitution.
	shellOperator = regexp.MustCompile("[;&|<>]+|`|\\$\\(")
)

// CheckOperators returns a fault for each command that contains an unquoted shell operator but doesn't run in a
// shell. The program would receive the operator as an ordinary argument. The parameter `list` is the field path of
// the stages, such as "stages".
func CheckOperators(list string, stages []*pb.Stage) (faults Faults) {
	for i, stage := range firstStages(stages) {
		at := fmt.Sprintf("%s[%d]", list, i)
		if !isNestedRepeat(at + ".repeat") {
			faults = append(faults, CheckOperators(at+".repeat.stages", stage.GetRepeat().GetStages())...)
		}
		operator := shellOperator.FindString(quotedText.ReplaceAllString(stage.GetCommand(), " "))
		if operator != "" && !HasShell(stage.GetCommandOptions()) {
			faults = append(faults, Fault{
				Path: at + ".command", Problem: fmt.Sprintf("has the shell operator %.10q", operator),
				Meant: "add " + at + ".command_options.shell to run it in a shell, or quote the operator to pass it to the program",
			})
		}
	}
	return faults
}
