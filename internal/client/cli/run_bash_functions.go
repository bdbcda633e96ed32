package cli

import (
	"os"
	"os/exec"
	"regexp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// shellCommandNamePattern matches a word in a shell script that is in the position of a command name, such as at the start of
// a line or after a pipe.
var shellCommandNamePattern = regexp.MustCompile("(?:^|[;&|(`\n])" + `\s*(?:(?:if|then|elif|else|while|until|do|time|[!{]|\w+=\S*)\s+)*([^\s;&|()<>]+)`)

// useBashForExportedFuncs makes a job's command run in bash if the command calls a function that was exported with
// `export -f`. Other shells drop such functions. It returns the name of one such function, or "" if there is none.
// A function is ignored if a program has the same name, because some systems export functions such as `which`.
func useBashForExportedFuncs(spec *pb.JobSpec) (function string) {
	for _, stage := range jobspec.FlattenedStages(spec) {
		calls := 1
		if jobspec.RunsInShell(stage.GetCommandOptions()) {
			calls = -1
		}
		for _, match := range shellCommandNamePattern.FindAllStringSubmatch(stage.GetCommand(), calls) {
			if os.Getenv("BASH_FUNC_"+match[1]+"%%") == "" {
				continue
			}
			if _, err := exec.LookPath(match[1]); err == nil {
				continue
			}
			if stage.CommandOptions == nil {
				stage.CommandOptions = &pb.CommandOptions{}
			}
			function = match[1]
			stage.CommandOptions.Shell = pb.Shell_SHELL_BASH
		}
	}
	return function
}
