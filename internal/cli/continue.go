package cli

import (
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/runner"
)

// The flags that apply to one continuation, and are not saved with a run.
const continueFlag, ifChangedFlag = "continue", "if-changed"

// withSavedArgs expands `run --continue ID` to the saved run's command line, followed by the new flags,
// and changes to its working directory. Other command lines stay as they are. The printed command has
// only the ID, because arguments can be very many, and can hold secrets.
func (a *app) withSavedArgs(root *cobra.Command, all []string) ([]string, error) {
	cmd, args, err := root.Find(all)
	if err != nil || cmd.Name() != runName {
		return all, nil
	}
	args, id, continues := cutFlag(args, continueFlag)
	if continues {
		if a.saved, err = runner.OpenSaved(id); err != nil {
			return nil, usage("%w", err)
		}
		if err := os.Chdir(a.saved.WorkDir); err != nil {
			return nil, usage("the run %s needs its working directory: %w", id, err)
		}
		_ = os.Setenv("PWD", a.saved.WorkDir) // the value is a valid path
		args = slices.Insert(slices.Clone(a.saved.Args), endOfFlags(a.saved.Args), args...)
		all = append([]string{runName}, args...)
	}
	a.runArgs, _, _ = cutFlag(args, ifChangedFlag)
	return all, nil
}

// endOfFlags returns the index of the argument after which no flag can follow, or else len(args).
func endOfFlags(args []string) int {
	if i := slices.IndexFunc(args, func(arg string) bool { return arg == "--" || arg == ":::" }); i >= 0 {
		return i
	}
	return len(args)
}

// cutFlag removes a flag and its value from a command line.
func cutFlag(args []string, name string) (rest []string, value string, found bool) {
	for i, arg := range args[:endOfFlags(args)] {
		if value, ok := strings.CutPrefix(arg, "--"+name+"="); ok {
			return slices.Concat(args[:i], args[i+1:]), value, true
		} else if arg == "--"+name && i+1 < len(args) {
			return slices.Concat(args[:i], args[i+2:]), args[i+1], true
		}
	}
	return args, "", false
}

// continueCommand returns the command that continues a saved run. It names this program as the user did,
// because it may have Go functions of its own.
func continueCommand(id string) string {
	program := os.Args[0]
	if strings.ContainsAny(program, " \t\n'\"`$&|;<>()[]{}*?!#~\\") {
		program = shellQuoted(program)
	}
	return program + " run --continue " + id
}
