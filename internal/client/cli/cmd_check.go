package cli

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/view"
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
	flags := jobflags.AddParamFlag(cmd)
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		switch {
		case !*schema:
			return requireAtLeastOneArg("which job files or queries?")(cmd, args)
		case len(args) > 0:
			return usageErrorf("--schema prints the schema of all job files, and takes no argument; for the columns of a data file, use millrace describe")
		}
		return nil
	}

	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if *schema {
			_, err := a.stdout.Write(jobspec.JSONSchema())
			return err
		}
		return a.checkJobFiles(flags, args)
	}
	return cmd
}

// jobFileErrorJSON is one error in a job file, as --json prints it.
type jobFileErrorJSON struct {
	File       string `json:"file"`
	Line       int    `json:"line"`
	Column     int    `json:"column"`
	FieldPath  string `json:"path"`
	Problem    string `json:"problem"`
	Suggestion string `json:"meant"`
}

// checkJobFiles checks each job file or query in args. It returns the errors of all of them together, which reportError
// passes to printJobFileErrors.
func (a *app) checkJobFiles(flags *jobflags.Flags, args []string) error {
	var all jobspec.Faults
	for _, arg := range args {
		faults, err := flags.CheckJobOrQuery(arg)
		if err != nil {
			faults = jobspec.Faults{{File: arg, Path: "the file", Problem: "can't be checked", Meant: err.Error()}}
		}
		all = append(all, faults...)
	}

	switch {
	case len(all) > 0:
		return &exitError{exitUsage, all}
	case a.wantsJSON:
		return a.printJSON([]jobFileErrorJSON{})
	}
	return nil
}

// printJobFileErrors prints a job's errors to standard error. With --json, it prints them to standard output
// as JSON instead.
func (a *app) printJobFileErrors(faults jobspec.Faults) {
	if !a.wantsJSON {
		for _, fault := range faults {
			if fault.File == "" {
				fmt.Fprint(a.stderr, "millrace: ")
			}
			fmt.Fprintln(a.stderr, view.SanitizeError(fmt.Sprint(fault)))
		}
		return
	}

	list := make([]jobFileErrorJSON, len(faults))
	for i, f := range faults {
		list[i] = jobFileErrorJSON{
			File: f.File, Line: f.Line, Column: f.Column, FieldPath: f.Path, Problem: f.Problem, Suggestion: f.Meant,
		}
	}
	if err := a.printJSON(list); err != nil {
		fmt.Fprintf(a.stderr, "millrace: %v\n", err)
	}
}
