package cli

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

func (a *app) checkCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "check (job.yaml | query.sql | QUERY)…", Short: "Check job files and queries for errors",
		Long: `Check job files and queries, and print each error with its line, its column and
a suggested fix. The check finds invalid fields and values, SQL syntax errors,
and missing Python files and functions. Nothing runs, and no data is read. To
check the paths of the input and the names of its columns too, use millrace run
--explain.`,
		Example: `  millrace check job.yaml
  millrace check --json *.yaml *.sql

  # For completion in an editor, save the schema and start each job file with:
  # yaml-language-server: $schema=job.schema.json
  millrace check --schema >job.schema.json`,
	}
	schema := cmd.Flags().Bool("schema", false, "print the JSON Schema (draft 2020-12) of job files")
	flags := jobflags.AddParams(cmd)
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		switch {
		case !*schema:
			return oneOrMore("which job files or queries?")(cmd, args)
		case len(args) > 0:
			return usage("--schema prints the schema of all job files, and takes no argument; for the columns of a data file, use millrace describe")
		}
		return nil
	}
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if *schema {
			_, err := a.stdout.Write(jobspec.Schema())
			return err
		}
		return a.check(flags, args)
	}
	return cmd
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

func (a *app) check(flags *jobflags.Flags, args []string) error {
	var all jobspec.Faults
	for _, arg := range args {
		faults, err := flags.Check(arg)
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
