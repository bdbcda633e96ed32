package cli

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/jobspec"
)

func (a *app) checkCommand() *cobra.Command {
	return &cobra.Command{
		Use: "check (job.yaml | query.sql | QUERY)…", Short: "Check job files and queries for errors",
		Long: `Check job files and queries, and print each error with its line, its column and
a suggested fix: wrong fields and values, the syntax of SQL, and missing Python
files and functions. Nothing runs, and no data is read. To check the paths of
the input and the names of its columns too, use millrace run --explain.`,
		Example: `  millrace check job.yaml
  millrace check --json *.yaml *.sql`,
		Args: oneOrMore("which job files or queries?"),
		RunE: func(_ *cobra.Command, args []string) error { return a.check(args) },
	}
}

// faultJSON is one error in a job file, as --json prints it.
type faultJSON struct {
	File    string `json:"file"`
	Line    int    `json:"line"`
	Column  int    `json:"column"`
	Path    string `json:"path"`
	Problem string `json:"problem"`
	Meant   string `json:"meant"`
}

func (a *app) check(args []string) error {
	var all jobspec.Faults
	for _, arg := range args {
		faults, err := jobflags.Check(arg)
		if err != nil {
			faults = jobspec.Faults{{File: arg, Path: "the file", Problem: "can't be checked", Meant: err.Error()}}
		}
		all = append(all, faults...)
	}
	switch {
	case len(all) > 0:
		return &exitError{statusUsage, all}
	case a.json:
		return a.printJSON([]faultJSON{})
	}
	return nil
}

// printFaults prints a job's errors to standard error. With --json, it prints them to standard output
// as JSON instead.
func (a *app) printFaults(faults jobspec.Faults) {
	if !a.json {
		for _, fault := range faults {
			if fault.File == "" {
				fmt.Fprint(a.stderr, "millrace: ")
			}
			fmt.Fprintln(a.stderr, fault)
		}
		return
	}
	list := make([]faultJSON, len(faults))
	for i, f := range faults {
		list[i] = faultJSON{File: f.File, Line: f.Line, Column: f.Column, Path: f.Path, Problem: f.Problem, Meant: f.Meant}
	}
	if err := a.printJSON(list); err != nil {
		fmt.Fprintf(a.stderr, "millrace: %v\n", err)
	}
}
