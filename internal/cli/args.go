package cli

import (
	"strings"

	"github.com/spf13/cobra"
)

// Questions for a command line that names no job.
const (
	whichJob  = "which job? Give a job ID from millrace list"
	whichJobs = "which jobs? Give job IDs from millrace list"
)

// exactlyOne requires one argument. The question is the error if there is none.
func exactlyOne(question string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch len(args) {
		case 0:
			return usage("%s\nSee: %s --help", question, cmd.CommandPath())
		case 1:
			return nil
		}
		return usage("%s takes one argument, but got %s\nSee: %s --help", cmd.Name(), strings.Join(args, " "), cmd.CommandPath())
	}
}

// oneOrMore requires at least one argument. The question is the error if there is none.
func oneOrMore(question string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return usage("%s\nSee: %s --help", question, cmd.CommandPath())
		}
		return nil
	}
}
