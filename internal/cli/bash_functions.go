package cli

import (
	"os"
	"os/exec"
	"regexp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

// commandName matches a word at a place where a script calls a program or a function.
var commandName = regexp.MustCompile("(?:^|[;&|(`\n])" + `\s*(?:(?:if|then|elif|else|while|until|do|time|[!{]|\w+=\S*)\s+)*([^\s;&|()<>]+)`)

// useBashFunctions selects bash for each command that calls a function exported with `export -f`, because other
// shells drop such functions. It returns the name of one such function, or "". A program with the same name takes
// precedence, because some systems export functions such as `which`.
func useBashFunctions(spec *pb.JobSpec) (function string) {
	for _, stage := range jobspec.Stages(spec) {
		calls := 1
		if jobspec.HasShell(stage.GetCommandOptions()) {
			calls = -1
		}
		for _, match := range commandName.FindAllStringSubmatch(stage.GetCommand(), calls) {
			if os.Getenv("BASH_FUNC_"+match[1]+"%%") == "" {
				continue
			}
			if _, err := exec.LookPath(match[1]); err == nil {
				continue
			}
			if stage.CommandOptions == nil {
				stage.CommandOptions = &pb.CommandOptions{}
			}
			function, stage.CommandOptions.Shell = match[1], pb.Shell_SHELL_BASH
		}
	}
	return function
}
