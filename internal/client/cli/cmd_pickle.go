package cli

import (
	"encoding/json"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/engine/processors/python"
)

// pickleCommand returns a hidden command that the Python package calls to convert standard input:
//
//   - Without an argument, it converts pickled values to an Arrow stream, and prints notes to standard error.
//   - With an argument, which is a python.ArrowToPickleConverter in JSON, it converts in the other direction.
func (a *app) pickleCommand() *cobra.Command {
	return &cobra.Command{
		Use: "pickle [CONVERSION]", Short: "Convert between an Arrow stream and Python's values",
		Hidden: true, Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				pickles, err := io.ReadAll(a.stdin)
				if err != nil {
					return err
				}
				printNote := func(n *pb.Note) { fmt.Fprintln(a.stderr, "millrace:", view.SanitizeNote(n.GetText())) }
				return python.ConvertPicklesToArrow(cmd.Context(), pickles, a.stdout, printNote)
			}

			var conversion python.ArrowToPickleConverter
			if err := json.Unmarshal([]byte(args[0]), &conversion); err != nil {
				return err
			}
			return conversion.Run(a.stdin, a.stdout)
		},
	}
}
