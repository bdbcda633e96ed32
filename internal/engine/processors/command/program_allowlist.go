package command

import (
	"cmp"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// AnyProgram is the name that allows every program.
const AnyProgram = "*"

// Allowlist lists the programs that jobs may run, spelled as in the job. A bare name allows only the program on the
// worker's PATH. Package sandbox decides what an allowed program may access.
type Allowlist []string

// ProgramName returns the program of a step, as its job spells it: the first argument, or the shell.
func ProgramName(step *workpb.CommandStep) string {
	if argv := resolveArgv(step); len(argv) > 0 {
		return argv[0]
	}
	return ""
}

// Allows reports whether a program is allowed.
func (a Allowlist) Allows(program string) bool {
	return slices.Contains(a, AnyProgram) || slices.Contains(a, program)
}

// WithShellAliases adds the spellings that --shell uses for the allowed shells. So sh also allows /bin/sh, and
// /bin/bash also allows bash, if both are the same file.
func (a Allowlist) WithShellAliases() Allowlist {
	all := slices.Clone(a)
	for _, shell := range []string{"/bin/sh", "bash"} {
		isShell := func(name string) bool {
			return filepath.Base(name) == filepath.Base(shell) && isSameExecutable(name, shell)
		}
		if !a.Allows(shell) && slices.ContainsFunc(a, isShell) {
			all = append(all, shell)
		}
	}
	return all
}

// isSameExecutable reports whether two names or paths lead to the same file.
func isSameExecutable(a, b string) bool {
	file := func(name string) os.FileInfo {
		path, _ := exec.LookPath(name)
		info, _ := os.Stat(path) // a missing file matches nothing
		return info
	}
	return os.SameFile(file(a), file(b))
}

// ProcessorNames returns the processor names that the worker announces for these programs.
func (a Allowlist) ProcessorNames() []string {
	if slices.Contains(a, AnyProgram) {
		return []string{"command:" + AnyProgram}
	}
	names := make([]string, len(a))
	for i, name := range a {
		names[i] = "command:" + name
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// CheckStep refuses a step whose program isn't allowed. Unless all programs are allowed, it also refuses a job with
// uploaded files, and a job that sets an environment variable that the isolator doesn't permit. Many variables can make
// an allowed program run a different program.
func (a Allowlist) CheckStep(step *workpb.CommandStep, uploaded bool, isolator *sandbox.Isolator) error {
	if slices.Contains(a, AnyProgram) {
		return nil
	}

	if uploaded {
		return processor.Ineligible("the job brings files for its programs, and this worker allows only some programs of its own: %s (--allow-command '*' allows all)",
			cmp.Or(strings.Join(a, ", "), "none"))
	}
	if name := ProgramName(step); !slices.Contains(a, name) {
		return processor.Ineligible("the program %q may not be run by this worker: it allows %s (see --allow-command)",
			name, cmp.Or(strings.Join(a, ", "), "none"))
	}

	for _, name := range slices.Sorted(maps.Keys(step.GetOptions().GetEnv())) {
		if !isolator.JobMaySetEnv(name) {
			return processor.Ineligible("the environment variable %s may not be set by a job: this worker allows only some programs "+
				"(--allow-command), and with it they could run others (--allow-env %s allows it)", name, name)
		}
	}
	return nil
}

// programsThatRunOthers are common programs that run another program if their arguments ask for it.
var programsThatRunOthers = strings.Fields(`sh bash dash zsh ksh fish busybox env xargs parallel nice nohup time timeout stdbuf setsid flock watch
	awk gawk mawk nawk sed ed vi vim less find sort split tar zip rsync ssh scp wget git make rg mlr gcc go
	python pypy perl ruby node php lua java julia R Rscript sqlite duckdb psql mysql`)

// ProgramsThatRunOthers returns the allowed programs that are known to run other programs. The result is empty if every
// program is allowed.
func (a Allowlist) ProgramsThatRunOthers() []string {
	return slices.DeleteFunc(slices.Clone(a), func(name string) bool {
		unversioned := strings.TrimRight(filepath.Base(name), "0123456789.") // python3.12 becomes python
		return slices.Contains(a, AnyProgram) || !slices.Contains(programsThatRunOthers, unversioned)
	})
}
