package cli

import (
	"os"
	"os/exec"
	"regexp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// shellCommandNamePattern matches a word of a shell script that is in the position of a command name. For example, it
// captures "a" and "b" in `a x | time LANG=C b y`.
var shellCommandNamePattern = regexp.MustCompile("(?:^|[;&|(`\n])" + // the start of a command
	`\s*(?:(?:if|then|elif|else|while|until|do|time|[!{]|\w+=\S*)\s+)*` + // keywords and variable assignments
	`([^\s;&|()<>]+)`) // the command's name

// useBashForExportedFuncs makes a job's command run in bash if the command calls a function that was exported with
// `export -f`. Other shells drop such functions. It returns the name of one such function, or "" if there is none.
// A function is ignored if a program has the same name, because some systems export functions such as `which`.
func useBashForExportedFuncs(spec *pb.JobSpec) (function string) {
	for _, stage := range jobspec.FlattenedStages(spec) {
		maxMatches := 1 // without a shell, only the first word is a command
		if jobspec.RunsInShell(stage.GetCommandOptions()) {
			maxMatches = -1 // no limit
		}

		for _, match := range shellCommandNamePattern.FindAllStringSubmatch(stage.GetCommand(), maxMatches) {
			name := match[1]
			if os.Getenv("BASH_FUNC_"+name+"%%") == "" { // bash exports a function in a variable with this name
				continue
			}
			if _, err := exec.LookPath(name); err == nil {
				continue
			}

			if stage.CommandOptions == nil {
				stage.CommandOptions = &pb.CommandOptions{}
			}
			stage.CommandOptions.Shell = pb.Shell_SHELL_BASH
			function = name
		}
	}
	return function
}
