package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// The error messages for a command that needs a job ID and got none.
const (
	missingJobMessage  = "which job? Give an ID or a name from millrace list"
	missingJobsMessage = "which jobs? Give IDs or names from millrace list"
)

// requireOneArg returns a validator that requires exactly one argument. If the argument is missing, the
// error shows the given question.
func requireOneArg(question string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		switch len(args) {
		case 0:
			return usageErrorf("%s%w", question, helpHintError{cmd})
		case 1:
			return nil
		}
		return usageErrorf("%s takes one argument, but got %s%w", cmd.Name(), joinRedactedArgs(args...), helpHintError{cmd})
	}
}

// requireAtLeastOneArg returns a validator that requires at least one argument. If there is none, the error shows
// the given question.
func requireAtLeastOneArg(question string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return usageErrorf("%s%w", question, helpHintError{cmd})
		}
		return nil
	}
}

// escapeSQLCommentArgs puts a space before each argument that begins with an SQL comment ("--"). Otherwise the flag
// parser would take the query for a flag, as in millrace run "$(cat report.sql)".
func escapeSQLCommentArgs(args []string) []string {
	args = slices.Clone(args)
	for i, arg := range args {
		flagName, _, _ := strings.Cut(arg, "=")
		// A flag's name never contains white space, whereas a query needs a new line to end its comment.
		if strings.HasPrefix(arg, "--") && strings.Contains(arg, "\n") && strings.ContainsAny(flagName, " \n") {
			args[i] = " " + arg
		}
	}
	return args
}

// helpHintError is a hint that refers the user to a command's help. It is the last line of a usage error, and is shown
// only on the terminal.
type helpHintError struct{ cmd *cobra.Command }

func (e helpHintError) Error() string { return "\nSee: " + e.cmd.CommandPath() + " --help" }

// joinRedactedArgs joins arguments for an error message, and hides each token among them.
func joinRedactedArgs(args ...string) string {
	shown := slices.Clone(args)
	for i, arg := range shown {
		if strings.HasPrefix(arg, identity.TokenPrefix) {
			shown[i] = "TOKEN"
		}
	}
	return strings.Join(shown, " ")
}
