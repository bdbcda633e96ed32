package cli

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cli/jobflags"
)

func (a *app) checkCommand() *cobra.Command {
	return &cobra.Command{
		Use: "check job.yaml…", Short: "Check job files for errors",
		Long: `Check job files and print every error with its line, its column and a suggested
fix. The job doesn't run, and no data is read.`,
		Example: `  millrace check job.yaml
  millrace check --json *.yaml`,
		Args: oneOrMore("which job files?"),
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

func (a *app) check(paths []string) error {
	var all api.Faults
	for _, path := range paths {
		spec, err := jobflags.ReadFile(path)
		faults := jobflags.CheckTimeZone(spec.GetTimeZone(), path)
		if err != nil && !errors.As(err, &faults) {
			return &exitError{statusUsage, err}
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
func (a *app) printFaults(faults api.Faults) {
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
