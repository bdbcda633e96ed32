package cli

import (
	"encoding/json"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processors/python"
)

// pickleCommand returns a hidden command that the Python package calls. If the command has an argument, it
// converts an Arrow stream to pickled values. The argument is a python.ArrowToPickleConverter in JSON. Without an argument,
// the command converts pickled values to Arrow, and prints notes to standard error.
func (a *app) pickleCommand() *cobra.Command {
	return &cobra.Command{
		Use: "pickle [CONVERSION]", Short: "Convert between an Arrow stream and Python's values", Hidden: true, Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				pickles, err := io.ReadAll(a.stdin)
				if err != nil {
					return err
				}
				return python.ConvertPicklesToArrow(cmd.Context(), pickles, a.stdout, func(n *pb.Note) { fmt.Fprintln(a.stderr, "millrace:", n.GetText()) })
			}
			var conversion python.ArrowToPickleConverter
			if err := json.Unmarshal([]byte(args[0]), &conversion); err != nil {
				return err
			}
			return conversion.Run(a.stdin, a.stdout)
		},
	}
}
