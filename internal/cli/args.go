package cli

import (
	"strings"

	"github.com/spf13/cobra"
)

// The error messages for a command that needs a job ID and got none.
const (
	whichJob  = "which job? Give a job ID from millrace list"
	whichJobs = "which jobs? Give job IDs from millrace list"
)

// exactlyOne returns a validator that requires exactly one argument. If the argument is missing, the
// error shows the given question.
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

// oneOrMore returns a validator that requires at least one argument. If there is none, the error shows
// the given question.
func oneOrMore(question string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return usage("%s\nSee: %s --help", question, cmd.CommandPath())
		}
		return nil
	}
}
